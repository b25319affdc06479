"""Tiny GGUF models with random weights that llama.cpp runs and Atoll's converter refuses.

They write only small letters.
"""

import base64
import io
from pathlib import Path

import numpy as np
from gguf import GGUFWriter, PoolingType
from PIL import Image

WIDTH, HEADS, LAYERS, EXPERTS, CONTEXT = 64, 2, 6, 4, 512
"""Only every sixth layer of Gemma 3 sees the whole text, and llama.cpp needs one that does."""
_SHOWN = [*range(33, 127), *range(161, 173), *range(174, 256)]
TOKENS = ["<s>", "</s>", *map(chr, _SHOWN), *(chr(256 + n) for n in range(256 - len(_SHOWN))), "ĠĠ"]
"""Bytes as GPT-2 spells them, and one merge."""
TEMPLATE = (
    "{% for one in messages %}{{ one.role }}: {{ one.content }}\n{% endfor %}{% if add_generation_prompt "
    "%}assistant:{% if enable_thinking is false and messages[0].content == 'Why?' "
    "%}<think></think>{% endif %}{% endif %}"
)

_SQUARE, _ROW, _HEAD = (WIDTH, WIDTH), (WIDTH,), (WIDTH // HEADS,)
_QKV = dict.fromkeys(("attn_q", "attn_k", "attn_v"), _SQUARE)
_DECODER = {"attn_norm": _ROW, "ffn_norm": _ROW, "attn_output": _SQUARE}
_HEAD_NORMS = {"attn_q_norm": _HEAD, "attn_k_norm": _HEAD}
_DENSE = dict.fromkeys(("ffn_up", "ffn_down"), _SQUARE)
_LAYERS = {
    "llama": {**_DECODER, **_QKV, **_DENSE, "ffn_gate": _SQUARE},
    "gemma3": {
        **_DECODER,
        **_QKV,
        **_HEAD_NORMS,
        **_DENSE,
        "ffn_gate": _SQUARE,
        "post_attention_norm": _ROW,
        "post_ffw_norm": _ROW,
    },
    "qwen3moe": {
        **_DECODER,
        **_QKV,
        **_HEAD_NORMS,
        "ffn_gate_inp": (EXPERTS, WIDTH),
        **dict.fromkeys(("ffn_gate_exps", "ffn_up_exps", "ffn_down_exps"), (EXPERTS, *_SQUARE)),
    },
    "phi3": {**_DECODER, "attn_qkv": (3 * WIDTH, WIDTH), "ffn_up": (2 * WIDTH, WIDTH), "ffn_down": _SQUARE},
    "bert": {**_QKV, **_DENSE, "attn_output": _SQUARE, "attn_output_norm": _ROW, "layer_output_norm": _ROW},
}


def generator(path: Path, architecture: str = "gemma3", *, seed: int = 0, part_tensors: int = 0) -> Path:
    """Write a model that generates text; the converter takes only ``llama``.

    An unknown architecture gets its tensors.
    """
    writer = _begin(path, architecture, part_tensors)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_chat_template(TEMPLATE)
    if architecture == "gemma3":
        writer.add_sliding_window(64)
    if architecture == "qwen3moe":
        writer.add_expert_count(EXPERTS)
        writer.add_expert_used_count(2)
        writer.add_expert_feed_forward_length(WIDTH)
    shapes = dict.fromkeys(("token_embd", "output"), (len(TOKENS), WIDTH)) | {"output_norm": _ROW}
    tensors = _random(shapes | _layers(_LAYERS.get(architecture, _LAYERS["llama"])), seed)
    tensors["output.weight"][[not "a" <= token <= "z" for token in TOKENS]] = 0
    return _end(path, writer, tensors)


def encoder(path: Path, *, reranks: bool = False, has_marks: bool = False) -> Path:
    """Write a BERT for embeddings, or for reranking; ``has_marks``: with special tokens around each text."""
    writer = _begin(path, "bert")
    if has_marks:
        writer.add_add_bos_token(value=True)
        writer.add_add_eos_token(value=True)
    writer.add_layer_norm_eps(1e-12)
    writer.add_causal_attention(value=False)
    writer.add_token_type_count(1)
    writer.add_sep_token_id(1)
    biased = {"token_embd_norm": _ROW, **_layers(_LAYERS["bert"])}
    if reranks:
        biased |= {"cls": _SQUARE, "cls.output": (1, WIDTH)}
    else:
        writer.add_pooling_type(PoolingType.MEAN)
    tables = {"token_embd": (len(TOKENS), WIDTH), "position_embd": (CONTEXT, WIDTH)}
    return _end(path, writer, _random(tables) | _random(biased, has_biases=True))


def causal_encoder(path: Path, context: int) -> Path:
    """Write a Llama whose embedding is that of the last token."""
    writer = _begin(path, "llama", context=context)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_pooling_type(PoolingType.LAST)
    shapes = {"token_embd": (len(TOKENS), WIDTH), "output_norm": _ROW}
    return _end(path, writer, _random(shapes | _layers(_LAYERS["llama"])))


def projector(path: Path) -> Path:
    """Write the projector of ``gemma3``, which makes four tokens of a picture."""
    writer = GGUFWriter(path, "clip")
    writer.add_bool("clip.has_vision_encoder", val=True)
    writer.add_string("clip.projector_type", "gemma3")
    numbers = {
        "image_size": 32,
        "patch_size": 4,
        "embedding_length": WIDTH,
        "feed_forward_length": 2 * WIDTH,
        "projection_dim": WIDTH,
        "block_count": 1,
        "attention.head_count": HEADS,
    }
    for name, number in numbers.items():
        writer.add_uint32(f"clip.vision.{name}", number)
    writer.add_float32("clip.vision.attention.layer_norm_epsilon", 1e-6)
    for name in ("image_mean", "image_std"):
        writer.add_array(f"clip.vision.{name}", [0.5] * 3)
    layer = {
        **_QKV,
        "attn_out": _SQUARE,
        "ln1": _ROW,
        "ln2": _ROW,
        "ffn_up": (2 * WIDTH, WIDTH),
        "ffn_down": (WIDTH, 2 * WIDTH),
    }
    biased = {"v.patch_embd": (WIDTH, 3, 4, 4), "v.post_ln": _ROW}
    biased |= {f"v.blk.0.{name}": shape for name, shape in layer.items()}
    others = {"v.position_embd": (64, WIDTH), "mm.input_projection": _SQUARE, "mm.soft_emb_norm": _ROW}
    return _end(path, writer, _random(others) | _random(biased, has_biases=True))


def picture(color: str) -> str:
    """Return a picture of one color as a URL."""
    Image.new("RGB", (64, 64), color).save(content := io.BytesIO(), "PNG")
    return f"data:image/png;base64,{base64.b64encode(content.getvalue()).decode()}"


def about(url: str, text: str = "") -> list[dict]:
    """Return a conversation that shows a picture."""
    parts = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": text}]
    return [{"role": "user", "content": parts}]


def _begin(path: Path, architecture: str, part_tensors: int = 0, context: int = CONTEXT) -> GGUFWriter:
    writer = GGUFWriter(path, architecture, split_max_tensors=part_tensors)
    writer.add_block_count(LAYERS)
    writer.add_context_length(context)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(HEADS)
    writer.add_head_count_kv(HEADS)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(TOKENS)
    writer.add_token_types([3, 3, *[1] * (len(TOKENS) - 2)])
    writer.add_token_merges(["Ġ Ġ"])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    return writer


def _layers(shapes: dict) -> dict:
    return {f"blk.{n}.{name}": shape for n in range(LAYERS) for name, shape in shapes.items()}


def _random(shapes: dict, seed: int = 0, *, has_biases: bool = False) -> dict[str, np.ndarray]:
    random, found = np.random.default_rng(seed), {}
    for name, shape in shapes.items():
        found[f"{name}.weight"] = random.normal(len(shape) == 1, 0.2, shape).astype(np.float32)
        if has_biases:
            found[f"{name}.bias"] = np.zeros(shape[0], np.float32)
    return found


def _end(path: Path, writer: GGUFWriter, tensors: dict[str, np.ndarray]) -> Path:
    for name, tensor in tensors.items():
        writer.add_tensor(name, tensor)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path if path.exists() else min(path.parent.glob(f"{path.stem}-*"))
