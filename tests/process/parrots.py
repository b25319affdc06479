"""Tiny language models with hand-made weights, whose answers are known. Every engine runs them.

The parrot is a Qwen2 with one layer, whose next token follows from the last one (``SENTENCES``). Its attention also
finds cues in the text, which change that (``RULES``). So its answer shows whether a tool or a result has reached it.
"""

import json
from itertools import pairwise
from pathlib import Path

import gguf
import numpy as np
from safetensors.numpy import save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers

CONTEXT, WIDTH, HEAD_WIDTH, ROPE_BASE = 1024, 384, 64, 1e6
END, PAUSE = "<|im_end|>", "\n\n"
SPECIAL = ("<|endoftext|>", "<|im_start|>", END)

THOUGHTS = "Let me see."
GREETING, ADAPTED_GREETING, REPORT = "Hello dear world.", "Ahoy dear world.", "The cellar is cool."
BEGUN, CONTINUED = "Once", " upon a time."
ONE_CALL, TWO_CALLS = "Tells how warm a room is", "Tells how warm all rooms are"
"""Descriptions of the tool ``measure`` that make the parrot call it."""
RESULT, ENDLESS = "twelve degrees", "Sing forever"
_ROOM, _KITCHEN, _CELLAR = '{"room": "', 'kitchen"}', 'cellar"}'
"""A tool's schema has neither of the last two."""

SENTENCES = (
    ("\n", "<think>", "Let me", " see.", "</think>", PAUSE, "Hello", " dear", " world.", END),
    ("Ahoy", " dear"),
    (BEGUN, " upon", " a time.", END),
    ("The cellar", " is cool.", END),
    (" tra", " lala", " tra"),
    ("<tool_call>", '\n{"name": "', "measure", '", "arguments": ', _ROOM, _CELLAR, "}\n", "</tool_call>", END),
    (_KITCHEN, "}\n"),
)
RULES = {
    ONE_CALL: {PAUSE: "<tool_call>"},
    TWO_CALLS: {PAUSE: "<tool_call>", _ROOM: _KITCHEN},
    _KITCHEN: {"</tool_call>": "\n", "\n": "<tool_call>"},
    _CELLAR: {},
    RESULT: {PAUSE: "The cellar"},
    ENDLESS: {PAUSE: " tra"},
}
"""By cue, the tokens that follow instead. Of the cues in a text, only the last one of this table counts."""
MARGIN = 8
"""The logit of the token that follows."""
PREFERENCES = {END: 3, "<tool_call>": 2.5, "}": 2, "]": 2, '"': 1.5} | dict.fromkeys((*" \t\r\n", "  ", PAUSE), -1)
"""Added to the logits. If a grammar forbids the token that follows, these bring the answer to an end."""

WITH_TOOLS = """
{%- if tools %}
    {{- '<|im_start|>system\\n<tools>' }}
    {%- for tool in tools %}
        {{- '\\n' + tool | tojson }}
    {%- endfor %}
    {{- '\\n</tools>\\nCall them so:\\n<tool_call>\\n{"name": ..., "arguments": ...}\\n</tool_call><|im_end|>\\n' }}
{%- endif %}
{%- for message in messages %}
    {%- if message.role == 'tool' %}
        {{- '<|im_start|>user\\n<tool_response>\\n' + message.content + '\\n</tool_response>' }}
    {%- else %}
        {{- '<|im_start|>' + message.role + '\\n' }}
        {%- if message.role == 'assistant' and (loop.last or message.reasoning_content) %}
            {{- '<think>\\n' + (message.reasoning_content or '') + '\\n</think>\\n\\n' }}
        {%- endif %}
        {{- message.content or '' }}
        {%- for call in message.tool_calls or [] %}
            {%- if message.content or not loop.first %}
                {{- '\\n' }}
            {%- endif %}
            {{- '<tool_call>\\n{"name": "' + call.function.name + '", "arguments": ' }}
            {{- call.function.arguments if call.function.arguments is string else call.function.arguments | tojson }}
            {{- '}\\n</tool_call>' }}
        {%- endfor %}
    {%- endif %}
    {{- '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\\n' }}
    {%- if enable_thinking is defined and enable_thinking is false %}
        {{- '<think>\\n\\n</think>\\n\\n' }}
    {%- endif %}
{%- endif %}
""".strip()
"""Has the forms of Qwen3 for tools and thoughts."""
WITHOUT_TOOLS = """
{%- for message in messages %}
    {{- '<|im_start|>' + message.role + '\\n\\n' + (message.content or '') + '<|im_end|>\\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\\n\\n' }}
{%- endif %}
""".strip()
"""Knows no tools, like those of SmolLM2 and Gemma. With it, the parrot does not think."""

_BYTES = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "ĠĠ"]
"""As GPT-2 spells them, and one merge, which llama.cpp needs."""
_WORDS = sorted({*(word for sentence in SENTENCES for word in sentence), *RULES} - {END, "\n"})


def _make_tokenizer() -> Tokenizer:
    tokenizer = Tokenizer(models.BPE({token: number for number, token in enumerate(_BYTES)}, [("Ġ", "Ġ")]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    tokenizer.add_special_tokens([*SPECIAL])
    tokenizer.add_tokens(_WORDS)
    return tokenizer


TOKENIZER = _make_tokenizer()
VOCABULARY = TOKENIZER.get_vocab_size()
_ADAPTED = WIDTH - 1
"""The neuron that an adapter reads, and the dimension that it writes."""


def tokenize(text: str) -> list[int]:
    return TOKENIZER.encode(text).ids


def _token(text: str) -> int:
    (token,) = tokenize(text)
    return token


def _make_weights() -> dict[str, np.ndarray]:
    """Each token, cue and rule has a dimension of its own, and the norms scale a vector to the length 1."""
    query, key, value, output, gate, up, down = np.zeros((7, WIDTH, WIDTH), np.float32)
    query_bias, key_bias, value_bias = np.zeros((3, WIDTH), np.float32)
    head = np.zeros((VOCABULARY, WIDTH), np.float32)

    follows = {_token(last): _token(word) for sentence in SENTENCES for last, word in pairwise(sentence)}
    for token in range(VOCABULARY):
        head[follows.get(token, _token(END)), token] = MARGIN
    for word, preference in PREFERENCES.items():
        head[_token(word), :VOCABULARY] += preference

    slowest = HEAD_WIDTH // 2 - 1  # the positions hardly rotate this dimension
    query_bias[slowest] = 20 * np.sqrt(HEAD_WIDTH)
    dimensions = iter(range(VOCABULARY, _ADAPTED))
    for rank, (cue, rules) in enumerate(RULES.items()):
        has_cue = next(dimensions)
        key[slowest, _token(cue)] = rank + 1
        value[rank, _token(cue)] = output[has_cue, rank] = 1
        for last, word in rules.items():
            applies = next(dimensions)  # its neuron multiplies the two conditions
            gate[applies, _token(last)] = down[applies, applies] = 4
            up[applies, has_cue] = 1
            head[_token(word), applies] = MARGIN / 4
    gate[_ADAPTED, _token(PAUSE)] = 8
    up[_ADAPTED, _token(PAUSE)] = 1
    head[_token("Ahoy"), _ADAPTED] = MARGIN / 4

    norm = np.full(WIDTH, WIDTH**-0.5, np.float32)
    layer = {
        "input_layernorm.weight": norm,
        "self_attn.q_proj.weight": query,
        "self_attn.q_proj.bias": query_bias,
        "self_attn.k_proj.weight": key,
        "self_attn.k_proj.bias": key_bias,
        "self_attn.v_proj.weight": value,
        "self_attn.v_proj.bias": value_bias,
        "self_attn.o_proj.weight": output,
        "post_attention_layernorm.weight": norm,
        "mlp.gate_proj.weight": gate,
        "mlp.up_proj.weight": up,
        "mlp.down_proj.weight": down,
    }
    return {
        "model.embed_tokens.weight": np.eye(VOCABULARY, WIDTH, dtype=np.float32),
        **{f"model.layers.0.{name}": weights for name, weights in layer.items()},
        "model.norm.weight": norm,
        "lm_head.weight": head,
    }


def log_probability(last: str, word: str) -> float:
    """Return that of a token after another one, in a text without cues."""
    logits = _make_weights()["lm_head.weight"][:, _token(last)]
    return float(logits[_token(word)] - np.logaddexp.reduce(logits))


def write_json(path: Path, content: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(content))


def write_folder(folder: Path, template: str = WITH_TOOLS) -> Path:
    """Write the parrot as a Hugging Face folder."""
    config = {
        "architectures": ["Qwen2ForCausalLM"],
        "model_type": "qwen2",
        "vocab_size": VOCABULARY,
        "hidden_size": WIDTH,
        "intermediate_size": WIDTH,
        "num_hidden_layers": 1,
        "num_attention_heads": WIDTH // HEAD_WIDTH,
        "num_key_value_heads": WIDTH // HEAD_WIDTH,
        "max_position_embeddings": CONTEXT,
        "rope_theta": ROPE_BASE,
        "rms_norm_eps": 1e-8,
        "tie_word_embeddings": False,
        "eos_token_id": _token(END),
    }
    write_json(folder / "config.json", config)
    write_json(folder / "tokenizer_config.json", {"eos_token": END, "pad_token": SPECIAL[0], "chat_template": template})
    TOKENIZER.save(str(folder / "tokenizer.json"))
    save_file(_make_weights(), folder / "model.safetensors", {"format": "pt"})
    return folder


def write_gguf(path: Path, template: str = WITH_TOOLS) -> Path:
    """Write the parrot as a GGUF file."""
    writer = gguf.GGUFWriter(path, "qwen2")
    writer.add_block_count(1)
    writer.add_context_length(CONTEXT)
    writer.add_embedding_length(WIDTH)
    writer.add_feed_forward_length(WIDTH)
    writer.add_head_count(WIDTH // HEAD_WIDTH)
    writer.add_head_count_kv(WIDTH // HEAD_WIDTH)
    writer.add_rope_freq_base(ROPE_BASE)
    writer.add_layer_norm_rms_eps(1e-8)
    kinds = dict.fromkeys(_BYTES, gguf.TokenType.NORMAL)
    kinds |= dict.fromkeys(SPECIAL, gguf.TokenType.CONTROL) | dict.fromkeys(_WORDS, gguf.TokenType.USER_DEFINED)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("qwen2")
    writer.add_token_list([*kinds])
    writer.add_token_types([*kinds.values()])
    writer.add_token_merges(["Ġ Ġ"])
    writer.add_bos_token_id(_token(SPECIAL[0]))
    writer.add_eos_token_id(_token(END))
    writer.add_add_bos_token(value=False)
    writer.add_chat_template(template)
    finish_gguf(writer, gguf.MODEL_ARCH.QWEN2, _make_weights())
    return path


def finish_gguf(writer: gguf.GGUFWriter, architecture: gguf.MODEL_ARCH, weights: dict[str, np.ndarray]) -> None:
    """Add the weights of a model with one layer, which have the names of transformers, and close the file."""
    names = gguf.get_tensor_name_map(architecture, 1)
    for name, tensor in weights.items():
        writer.add_tensor(names.get_name(name, try_suffixes=(".weight", ".bias")), tensor)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_adapter(folder: Path, rank: int = 8) -> Path:
    """Write a LoRA adapter as PEFT does. With it, the parrot says ``ADAPTED_GREETING``."""
    down, up = np.zeros((rank, WIDTH), np.float32), np.zeros((WIDTH, rank), np.float32)
    down[0, _ADAPTED] = up[_ADAPTED, 0] = 1
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "r": rank,
        "lora_alpha": rank,
        "target_modules": ["down_proj"],
        "bias": "none",
    }
    write_json(folder / "adapter_config.json", config)
    module = "base_model.model.model.layers.0.mlp.down_proj"
    weights = {f"{module}.lora_A.weight": down, f"{module}.lora_B.weight": up}
    save_file(weights, folder / "adapter_model.safetensors", {"format": "pt"})
    return folder
