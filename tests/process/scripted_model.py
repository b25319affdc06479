"""A language model whose answers are known: its next token depends only on the last one.

It calls a function if it has one and no result yet, and otherwise says ``ANSWER``, after ``THOUGHTS`` if it is told to
think. Like Gemma's, its template refuses two turns of the user in a row.
"""

import json
from pathlib import Path

import numpy as np
import onnx
from gguf import GGUFWriter
from onnx import numpy_helper

from tests.unit.workers.small_decoder import END, TOKENS, WIDTH, language_folder
from tests.unit.workers.tiny_gguf_models import TOKENS as GGUF_TOKENS

ANSWER, THOUGHTS = "It is cold. Take a coat.", "Cellars are cool."
WORDS = ["It is", " cold.", " Take a coat.", "<think>", THOUGHTS, "</think>", "<tool_call>"]
FOLLOWS = {
    "=": "It is",
    "It is": " cold.",
    " cold.": " Take a coat.",
    "?": "<think>",
    "<think>": THOUGHTS,
    THOUGHTS: "</think>",
    "</think>": "It is",
    "\n": "<tool_call>",
}
TEMPLATE = """{% for m in messages %}{% if not loop.first and m.role == "user" and messages[loop.index0 - 1].role == "user" %}{{ raise_exception("roles must alternate") }}{% endif %}{% endfor %}{% for t in tools or [] %}{{ t | tojson }}{% endfor %}{% for m in messages %}<|start|>{{ m.role }}
{% if m.reasoning_content %}<think>{{ m.reasoning_content }}</think>{% endif %}{{ m.content }}{% for c in m.tool_calls or [] %}<tool_call>{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }}}</tool_call>{% endfor %}<|end|>
{% endfor %}{% if add_generation_prompt %}<|start|>assistant
{% if enable_thinking and not tools %}?{% elif not tools or messages[-1].role == "tool" %}={% endif %}{% endif %}"""  # noqa: E501 - embedded source keeps its own lines


def scripted_folder(path: Path) -> Path:
    language_folder(path)
    ids = {word: TOKENS + at for at, word in enumerate(WORDS)} | {char: ord(char) for char in "=?\n"}
    size = TOKENS + len(WORDS)
    embedding, head = np.zeros((size, WIDTH), np.float32), np.zeros((WIDTH, size), np.float32)
    embedding[:, 0], head[0, END] = 1, 40
    head[0, [ord('"'), ord("}")]] = 20  # where a grammar leaves the choice, be brief
    for place, (last, following) in enumerate(FOLLOWS.items(), 1):
        embedding[ids[last], place], head[place, ids[following]] = 1, 60
    model = onnx.load(path / "model.onnx")
    for weight in model.graph.initializer:
        silent = np.zeros(weight.dims, np.float32) if weight.name in ("o0", "o1") else None
        if (new := {"embedding": embedding, "head": head}.get(weight.name, silent)) is not None:
            weight.CopyFrom(numpy_helper.from_array(new, weight.name))
    model.graph.output[0].type.tensor_type.shape.dim[2].dim_value = size
    onnx.save(model, path / "model.onnx")
    tokenizer = json.loads((path / "tokenizer.json").read_text())
    tokenizer["model"]["vocab"] |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    tokenizer["model"]["vocab"] |= {word.replace(" ", "Ġ"): ids[word] for word in WORDS}
    (path / "tokenizer.json").write_text(json.dumps(tokenizer))
    config = {"eos_token": "<|end|>", "chat_template": TEMPLATE}
    (path / "tokenizer_config.json").write_text(json.dumps(config))
    settings = json.loads((path / "genai_config.json").read_text())
    settings["model"]["context_length"] = 2048
    (path / "genai_config.json").write_text(json.dumps(settings))
    return path


def scripted_gguf(path: Path) -> Path:
    """Write the same model as a Llama in a GGUF file.

    It writes its call in one token, since llama.cpp's grammars allow blanks.
    """
    call = '{"name": "measure", "arguments": {"room": "cellar"}}'
    follows = FOLLOWS | {"<tool_call>": call, call: "</tool_call>"}
    marks = ["<|start|>", "<|end|>"]
    letters = GGUF_TOKENS[2:]
    words = [*WORDS, call, "</tool_call>"]
    tokens = [*marks, *letters, *(word.replace(" ", "Ġ") for word in words)]
    ids = {word: tokens.index(word.replace(" ", "Ġ").replace("\n", "Ċ")) for word in (*words, *"=?\n")}
    width = 64
    embedding, head = np.zeros((2, len(tokens), width), np.float32)
    embedding[:, 0], head[1, 0] = 1, 5
    head[[tokens.index('"'), tokens.index("}")], 0] = 2.5
    for place, (last, following) in enumerate(follows.items(), 1):
        embedding[ids[last], place], head[ids[following], place] = 1, 10
    writer = GGUFWriter(path, "llama")
    writer.add_block_count(1)
    writer.add_context_length(2048)
    writer.add_embedding_length(width)
    writer.add_feed_forward_length(width)
    writer.add_head_count(1)
    writer.add_layer_norm_rms_eps(1e-5)
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list(tokens)
    writer.add_token_types([3 if token in marks else 1 for token in tokens])
    writer.add_token_merges(["Ġ Ġ"])
    writer.add_bos_token_id(0)
    writer.add_eos_token_id(1)
    writer.add_add_bos_token(value=False)
    writer.add_chat_template(TEMPLATE)
    writer.add_tensor("token_embd.weight", embedding)
    writer.add_tensor("output.weight", head)
    for name in ("output_norm", "blk.0.attn_norm", "blk.0.ffn_norm"):
        writer.add_tensor(f"{name}.weight", np.ones(width, np.float32))
    for name in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
        writer.add_tensor(f"blk.0.{name}.weight", np.zeros((width, width), np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path
