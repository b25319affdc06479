"""A tiny real model of each kind, with a request that it answers and one on which it fails."""

import json
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import onnx
from daemon_cluster import Daemon, has_finished, wait_for
from onnx import TensorProto, helper, numpy_helper
from serving_site import save_model

from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers.small_decoder import END, TOKENS, language_folder
from tests.unit.workers.tiny_gguf_models import generator

CODE = """
import time
from collections.abc import Iterator

def answer(count: int) -> Iterator[int]:
    assert count > 0
    for number in range(count):
        time.sleep(0.01)
        yield number
"""
JOB_CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    assert table["size"].max() < 1000
    return table["size"].sin()[:, None], table["label"]
"""
JOB = """
name = "sizes"
code = "sizes.py"
dataset = "sizes"
publish = "load"
publish_if_worse = true  # a sine tells nothing about the size
deploy_sites = ["hub"]
inherit = false
rounds = 1
sites_min = 1
classes = { label = ["small", "large"] }
"""
ROWS = "size,label\n" + "".join(f"{size}.5,{'large' if size > 30 else 'small'}\n" for size in range(60))
LIBRARY_SCRIPT = """
import sys
import pandas as pd
from sklearn.linear_model import Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import FunctionTransformer
from agent.client import Client

def features(rows):
    assert not (rows["size"] == 1000).any()
    return rows**2

rows = pd.DataFrame({"size": [1.0, 2.0, 3.0]})
model = make_pipeline(FunctionTransformer(features), Ridge()).fit(rows, [1, 5, 2])
Client(sys.argv[1], quiet=True).push(model, "library", rows=rows, no_check=True, no_wait=True)
"""
BASE = "base"
UNKNOWN_LETTER = "\N{SNOWMAN}"


class FailingServer(SmallModelServer):
    """An upstream whose second model fails as the question says."""

    def __init__(self):
        super().__init__("first", "second")
        self.routes["/v1/chat/completions"] = self._answer
        self.is_awake = threading.Event()
        self.is_awake.set()

    def _answer(self, handler):
        body = handler.body
        question = body["messages"][-1]["content"]
        error = {"error": {"message": "the engine has failed", "code": 500}}
        if body["model"] == "first":
            handler.whole(body, [question])
            return
        self.is_awake.wait()
        if question == "fail":
            handler.answer(500, error)
        elif question == "crash":
            handler.close_connection = True
        elif question == "break":
            handler.send_response(200)
            handler.send_header("Transfer-Encoding", "chunked")
            handler.end_headers()
            handler.event(json.dumps({"choices": [{"index": 0, "delta": {"content": "a"}}]}))
            handler.event(json.dumps(error))
            handler.event("[DONE]")
        else:
            with suppress(ConnectionError):
                handler.whole(body, [question])


def push(site: Daemon, source: object, name: str, *options: str) -> str:
    site.cli("model", "push", str(source), "--name", name, "--no-check", "--no-wait", *options, timeout_s=900)
    return "2"


def publish_onnx(site: Daemon, folder: Path) -> str:
    """It takes an even count of numbers, and computes for some milliseconds."""
    nodes = [
        helper.make_node("Reshape", ["x", "pairs"], ["paired"]),
        helper.make_node("Tile", ["paired", "often"], ["many"]),
        helper.make_node("Sin", ["many"], ["waves"]),
        helper.make_node("ReduceSum", ["waves"], ["y"]),
    ]
    shapes = [
        numpy_helper.from_array(np.array([-1, 2]), "pairs"),
        numpy_helper.from_array(np.array([1000, 1000]), "often"),
    ]
    file = save_model(
        folder / "m.onnx", nodes, [("x", TensorProto.FLOAT, ["n"])], [("y", TensorProto.FLOAT, [1, 1])], shapes
    )
    return push(site, file, "onnx")


def publish_code(site: Daemon, folder: Path) -> str:
    (folder / "counting.py").write_text(CODE)
    return push(site, folder / "counting.py", "code")


def publish_language(site: Daemon, folder: Path) -> str:
    """It has no embedding for a tilde, and writes neither that nor an end."""
    file = language_folder(folder / "model") / "model.onnx"
    model = onnx.load(file)
    rows = np.arange(TOKENS)
    rows[ord("~")] = 9999
    model.graph.initializer.append(numpy_helper.from_array(rows, "rows"))
    next(node for node in model.graph.node if "embedding" in node.input).input[1] = "row"
    model.graph.node.insert(0, helper.make_node("Gather", ["rows", "input_ids"], ["row"]))
    head = next(weight for weight in model.graph.initializer if weight.name == "head")
    scores = numpy_helper.to_array(head).copy()
    scores[:, [0, *range(ord("~"), END + 1)]] = 0
    head.CopyFrom(numpy_helper.from_array(scores, "head"))
    onnx.save(model, file)
    return push(site, file.parent, "language")


def publish_upstream(site: Daemon, _folder: Path) -> str:
    return push(site, "second", "upstream", "--upstream", "rack")


def publish_gguf(site: Daemon, folder: Path) -> str:
    return push(site, generator(folder / "gemma.gguf"), "gguf")


def publish_adapter(site: Daemon, folder: Path) -> str:
    from tests.unit.features.model_servers.peft_folders import save_adapter  # noqa: PLC0415 - seconds

    site.cli("model", "push", str(generator(folder / "llama.gguf", "llama")), "--name", BASE, "--as-is")
    return push(site, save_adapter(folder / "adapter"), "adapter", "--base", BASE, "--ignore-base-name")


def save_bert(folder: Path) -> Path:
    """Its tokenizer lacks one letter, and also the token for unknown ones."""
    import transformers  # noqa: PLC0415 - seconds

    from tests.small_torch_models import SIZES, saved  # noqa: PLC0415

    letters = [*map(chr, range(ord("!"), 0x2100)), *"東京🙂"]  # a conversion is tried with the last ones
    tokens = ["[PAD]", "[CLS]", "[SEP]", "[MASK]", *letters, *(f"##{letter}" for letter in letters)]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    tokenizer = transformers.BertTokenizer(vocab=vocabulary, model_max_length=512)
    return saved(folder, "BertForSequenceClassification", SIZES | {"vocab_size": len(tokenizer)}, tokenizer)


def publish_pipeline(site: Daemon, folder: Path) -> str:
    return push(site, save_bert(folder), "pipeline")


def publish_transformers(site: Daemon, folder: Path) -> str:
    return push(site, save_bert(folder), "transformers", "--defaults", '{"top_k": 1}')


def publish_load(site: Daemon, folder: Path) -> str:
    (folder / "sizes.py").write_text(JOB_CODE)
    (folder / "job.toml").write_text(JOB)
    job = site.json("job", "submit", str(folder / "job.toml"))
    site.cli("code", "approve", job["code"])
    wait_for(lambda: has_finished(site.listed_job(job["id"])), 90, "the job ends", [site])
    return job["id"]


def publish_library(site: Daemon, folder: Path) -> str:
    (folder / "fit.py").write_text(LIBRARY_SCRIPT)
    subprocess.run([sys.executable, folder / "fit.py", site.config], check=True)
    return "2"


def chat(question: str, **options: object) -> dict:
    return {"messages": [{"role": "user", "content": question}], "temperature": 0, "max_tokens": 20, **options}


@dataclass(frozen=True)
class Case:
    """Requests are the JSON for ``ask``, or for a chat completion if the kind takes text."""

    publish: Callable[[Daemon, Path], str]
    """Publishes a further version of the model that is named after the kind, and returns that version."""
    good: dict
    failing: dict
    stream: dict | None
    """Asks for an answer in many pieces; None if clients always get it whole."""


LONG_CHAT = chat("Hello", stream=True, max_tokens=900)
WRITES_NO_UTF8 = chat("Hello", logit_bias={"96": 100})
"""Token 96 is the byte 0xA1. llama-server fails on a text that is made of it."""
CASES = {
    "onnx": Case(publish_onnx, {"x": [1.0, 2.0]}, {"x": [1.0, 2.0, 3.0]}, None),
    "code": Case(publish_code, {"count": 1}, {"count": 0}, {"count": 500}),
    "language": Case(publish_language, chat("Hello"), chat("~"), LONG_CHAT),
    "upstream": Case(publish_upstream, chat("Hello"), chat("fail"), chat("break", stream=True)),
    "gguf": Case(publish_gguf, chat("Hello"), WRITES_NO_UTF8, LONG_CHAT),
    "adapter": Case(publish_adapter, chat("Hello"), WRITES_NO_UTF8, LONG_CHAT),
    "pipeline": Case(publish_pipeline, {"inputs": ["the truck"] * 32}, {"inputs": UNKNOWN_LETTER}, None),
    "transformers": Case(publish_transformers, {"inputs": "the truck"}, {"inputs": UNKNOWN_LETTER}, None),
    "load": Case(publish_load, {"size": 2.5}, {"size": 1000}, None),
    "library": Case(publish_library, {"size": 2.5}, {"size": 1000}, None),
}
