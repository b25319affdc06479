"""A language model whose answers are known: its next token depends only on the last one.

It calls a function if it has one and no result yet, and otherwise says ``ANSWER``, after ``THOUGHTS`` if it is told to think.
"""

import json
from pathlib import Path

import numpy as np
import onnx
from onnx import numpy_helper

from tests.unit.workers.small_decoder import END, TOKENS, WIDTH, language_folder

ANSWER, THOUGHTS = "It is cold. Take a coat.", "Cellars are cool."
WORDS = ["It is", " cold.", " Take a coat.", "<think>", THOUGHTS, "</think>", "<tool_call>"]
FOLLOWS = {
    "=": "It is", "It is": " cold.", " cold.": " Take a coat.",
    "?": "<think>", "<think>": THOUGHTS, THOUGHTS: "</think>", "</think>": "It is",
    "\n": "<tool_call>",
}  # fmt: skip
TEMPLATE = """{% for t in tools or [] %}{{ t | tojson }}{% endfor %}{% for m in messages %}<|start|>{{ m.role }}
{{ m.content }}{% for c in m.tool_calls or [] %}<tool_call>{"name": "{{ c.function.name }}", "arguments": {{ c.function.arguments | tojson }}}</tool_call>{% endfor %}<|end|>
{% endfor %}{% if add_generation_prompt %}<|start|>assistant
{% if enable_thinking %}?{% elif not tools or messages[-1].role == "tool" %}={% endif %}{% endif %}"""


def scripted_folder(path: Path) -> Path:
    language_folder(path)
    ids = {word: TOKENS + at for at, word in enumerate(WORDS)} | {one: ord(one) for one in "=?\n"}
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
    tokenizer["model"]["vocab"] |= {one["content"]: one["id"] for one in tokenizer["added_tokens"]}
    tokenizer["model"]["vocab"] |= {word.replace(" ", "Ġ"): ids[word] for word in WORDS}
    (path / "tokenizer.json").write_text(json.dumps(tokenizer))
    config = {"eos_token": "<|end|>", "chat_template": TEMPLATE}
    (path / "tokenizer_config.json").write_text(json.dumps(config))
    settings = json.loads((path / "genai_config.json").read_text())
    settings["model"]["context_length"] = 2048
    (path / "genai_config.json").write_text(json.dumps(settings))
    return path
