"""A small decoder with random weights, in the form that onnxruntime-genai's model builder writes."""

import json
from pathlib import Path

import numpy as np
from onnx import TensorProto, helper, numpy_helper

TOKENS, WIDTH, HEADS, SIZE, LAYERS = 258, 32, 2, 16, 2
START, END = 256, 257
"""Special tokens; the others are bytes."""
TEMPLATE = """{% for m in messages %}<|start|>{{ m.role }}
{{ m.content }}<|end|>
{% endfor %}{% if messages[0].role == "robot" %}{{ raise_exception("no robots") }}{% endif %}<|start|>"""


def small_decoder(
    *, window: int = -1, seed: int = 5, notes: dict[str, str] | None = None, dtype: type[np.floating] = np.float32
) -> bytes:
    """Return the ONNX file; ``window``: how many tokens back its attention sees, -1: all."""
    random = np.random.default_rng(seed)
    kind = helper.np_dtype_to_tensor_dtype(np.dtype(dtype))
    weights, nodes = [], []

    def weight(name: str, *shape: int) -> str:
        values = random.normal(0, shape[0] ** -0.5, shape).astype(dtype)
        weights.append(numpy_helper.from_array(values, name))
        return name

    def node(operator: str, inputs: list[str], *outputs: str, domain: str = "", **attributes):
        nodes.append(helper.make_node(operator, inputs, outputs, domain=domain, **attributes))
        return outputs[0]

    for name, value in (("one", [1]), ("index", 1)):
        weights.append(numpy_helper.from_array(np.array(value, np.int64), name))
    node("ReduceSum", ["attention_mask", "one"], "lengths", keepdims=0)
    node("Sub", ["lengths", "one"], "before")
    node("Cast", ["before"], "seqlens", to=TensorProto.INT32)
    node("Shape", ["attention_mask"], "mask_shape")
    node("Gather", ["mask_shape", "index"], "longest")
    node("Cast", ["longest"], "total", to=TensorProto.INT32)
    angles = np.arange(4096)[:, None] / 100 ** (np.arange(SIZE // 2) / (SIZE // 2))
    for name, table in (("cos", np.cos(angles)), ("sin", np.sin(angles))):
        weights.append(numpy_helper.from_array(table.astype(dtype), name))
    x = node("Gather", [weight("embedding", TOKENS, WIDTH), "input_ids"], "x0")
    past, present = [], []
    for layer in range(LAYERS):
        query, key, value = (
            node("MatMul", [x, weight(f"{kind}{layer}", WIDTH, HEADS * SIZE)], f"{kind}_{layer}") for kind in "qkv"
        )
        names = [f"{layer}.{kind}" for kind in ("key", "value")]
        node(
            "GroupQueryAttention",
            [query, key, value, *(f"past_key_values.{name}" for name in names), "seqlens", "total", "cos", "sin"],
            f"attention{layer}",
            *(f"present.{name}" for name in names),
            domain="com.microsoft",
            num_heads=HEADS,
            kv_num_heads=HEADS,
            do_rotary=1,
            local_window_size=window,
        )
        node("MatMul", [f"attention{layer}", weight(f"o{layer}", HEADS * SIZE, WIDTH)], f"o_{layer}")
        x = node("Add", [x, f"o_{layer}"], f"x{layer + 1}")
        shape = ["batch", HEADS, "length", SIZE]
        past += [helper.make_tensor_value_info(f"past_key_values.{name}", kind, shape) for name in names]
        present += [helper.make_tensor_value_info(f"present.{name}", kind, shape) for name in names]
    node("MatMul", [x, weight("head", WIDTH, TOKENS)], "logits")
    ids = [
        helper.make_tensor_value_info(name, TensorProto.INT64, ["batch", length])
        for name, length in (("input_ids", "n"), ("attention_mask", "total"))
    ]
    logits = helper.make_tensor_value_info("logits", kind, ["batch", "n", TOKENS])
    graph = helper.make_graph(nodes, "decoder", ids + past, [logits, *present], weights)
    opsets = [helper.make_opsetid("", 18), helper.make_opsetid("com.microsoft", 1)]
    model = helper.make_model(graph, opset_imports=opsets, ir_version=10)
    helper.set_model_props(model, notes or {})
    return model.SerializeToString()


def small_tokenizer() -> str:
    """Return a ``tokenizer.json`` with a token for each byte."""
    shown = [*range(33, 127), *range(161, 173), *range(174, 256)]  # GPT-2 writes all others as later characters
    others = [byte for byte in range(256) if byte not in shown]
    vocabulary = {chr(byte): byte for byte in shown}
    vocabulary |= {chr(256 + index): byte for index, byte in enumerate(others)}
    special = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": True}
    return json.dumps(
        {
            "version": "1.0",
            "normalizer": None,
            "pre_tokenizer": level,
            "decoder": level,
            "added_tokens": [
                {"id": START, "content": "<|start|>", **special},
                {"id": END, "content": "<|end|>", **special},
            ],
            "post_processor": {
                "type": "TemplateProcessing",
                "pair": [],
                "single": [
                    {"SpecialToken": {"id": "<|start|>", "type_id": 0}},
                    {"Sequence": {"id": "A", "type_id": 0}},
                ],
                "special_tokens": {"<|start|>": {"id": "<|start|>", "ids": [START], "tokens": ["<|start|>"]}},
            },
            "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
        }
    )


def language_folder(path: Path) -> Path:
    """Write what the model builder writes."""
    path.mkdir()
    (path / "model.onnx").write_bytes(small_decoder())
    model = {"context_length": 1024, "eos_token_id": 0, "decoder": {"head_size": SIZE}}
    (path / "genai_config.json").write_text(json.dumps({"model": model}))
    (path / "tokenizer.json").write_text(small_tokenizer())
    config = {"eos_token": {"__type": "AddedToken", "content": "<|end|>"}, "chat_template": TEMPLATE}
    (path / "tokenizer_config.json").write_text(json.dumps(config))
    return path


def language_notes(context: int = 1024) -> dict[str, str]:
    """Return what the file says for a site that generates text with it."""
    settings = {"context": context, "head_size": SIZE, "eos": [END], "special": {"eos_token": "<|end|>"}}
    return {
        "atoll.language.tokenizer": small_tokenizer(),
        "atoll.language.chat_template": TEMPLATE,
        "atoll.language.settings": json.dumps(settings),
    }
