"""For each kind of model, the request that ``atoll serve`` prints is answered."""

import json
import shlex
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np
import pandas as pd
import pytest
import xgboost
from failing_models import save_bert
from local_sites import ATOLL, DOUBLE, new_user
from onnx import TensorProto, helper, numpy_helper
from serving_site import image_model, save_model

from tests.llama_cpp_programs import program
from tests.small_torch_models import SIZES, clip, saved, tokenizer
from tests.tidy.examples import commands, examples
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers import tiny_gguf_models
from tests.unit.workers.small_decoder import language_folder
from tests.unit.workers.small_encoder import encoder_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

MODULE = """
import torch
from agent.client import serve

with serve(torch.nn.Linear(3, 2), example=torch.ones(2, 3)) as site:
    print(site.request)
"""


@pytest.fixture(scope="module")
def user():
    with new_user() as made:
        made.add_settings(f'[serving.code]\nprocesses = 1\n[serving.llama_server]\nprogram = "{program()}"')
        made.serve(DOUBLE)  # it keeps the site running
        yield made


def lookup_model(folder):
    """Its table has one row, so only the index 0 works."""
    nodes = [helper.make_node("Gather", ["table", "index"], ["row"])]
    table = numpy_helper.from_array(np.array([7.0], np.float32), "table")
    tensors = [("index", TensorProto.INT64, ["n"])], [("row", TensorProto.FLOAT, ["n"])]
    return save_model(folder / "lookup.onnx", nodes, *tensors, [table])


def table_model(folder):
    rows = pd.DataFrame({"area": [50.0, 80.0] * 10, "owner's town": pd.Categorical(["Kiel", "Ulm"] * 10)})
    model = xgboost.XGBClassifier(n_estimators=2, enable_categorical=True).fit(rows, [0, 1] * 10)
    model.save_model(folder / "rent.json")
    return folder / "rent.json"


def code(text):
    def write(folder):
        (folder / "own.py").write_text(text)
        return folder / "own.py"

    return write


def mask_model(folder):
    return saved(folder / "masks", "BertForMaskedLM", SIZES | {"vocab_size": 64}, tokenizer())


PICTURES = (
    "from PIL.Image import Image\ndef answer(image: Image, turns: int) -> str:\n    return f'width {image.width}'"
)
SOUNDS = "import wave\ndef answer(sound: wave.Wave_read) -> str:\n    return f'rate {sound.getframerate()}'"
KINDS = {
    "large tensors": (lambda folder: image_model(folder / "planes.onnx"), '"name":"mean"'),
    "indexes": (lookup_model, "[7.0]"),
    "table": (table_model, "probabilities"),
    "code that calls a model": (code("def answer(x: list[float], models):\n    return models.double(x=[x])"), "3.0"),
    "code without annotations": (code("def answer(text):\n    return text.upper()"), "ATOLL"),
    "code for pictures": (code(PICTURES), "width 224"),
    "code for sounds": (code(SOUNDS), "rate 16000"),
    "chat": (lambda folder: language_folder(folder / "chat"), '"choices"'),
    "embeddings": (lambda folder: encoder_folder(folder / "vectors"), '"embedding"'),
    "reranking": (lambda folder: encoder_folder(folder / "ranks", "rerank"), "relevance_score"),
    "gguf": (lambda folder: tiny_gguf_models.generator(folder / "gemma.gguf"), '"choices"'),
    "gguf embeddings": (lambda folder: tiny_gguf_models.encoder(folder / "bert.gguf"), '"embedding"'),
    "converted task": (lambda folder: save_bert(folder / "mood"), '"label"'),
    "fill-mask": (mask_model, "token_str"),
    "pictures with labels": (lambda folder: clip(folder / "clip"), "nature"),
}
OPTIONS = {"table": ["--missing=nan"], "fill-mask": ["--task", "fill-mask"]}


@pytest.mark.parametrize("kind", KINDS)
def test_the_printed_request_is_answered(user, tmp_path, kind):
    make, expected = KINDS[kind]
    serving = user.serve(make(tmp_path), *OPTIONS.get(kind, ()))
    assert serving.told["request_problem"] == ""
    assert expected in serving.ask()
    assert serving.stop() == 0


def test_a_model_of_another_server_needs_only_its_url(user):
    with SmallModelServer("llama3.2:3b") as server:
        serving = user.serve("llama3.2:3b", "--upstream", server.url)
        assert serving.told["name"] == "llama3.2-3b"
        assert json.loads(serving.ask())["choices"][0]["message"]["content"]
        serving.stop()


def test_a_model_of_hugging_face_starts_again_without_the_hub(user, monkeypatch):
    content, commit = DOUBLE.read_bytes(), "c" * 40
    about = {"id": "owner/twice", "sha": commit, "siblings": [{"rfilename": "model.onnx", "size": len(content)}]}

    class Hub(BaseHTTPRequestHandler):
        def do_HEAD(self):
            self.body = json.dumps(about).encode() if self.path.startswith("/api/") else content
            self.send_response(200)
            for header in (("Content-Length", str(len(self.body))), ("ETag", "e" * 40), ("X-Repo-Commit", commit)):
                self.send_header(*header)
            self.end_headers()

        def do_GET(self):
            self.do_HEAD()
            self.wfile.write(self.body)

    with HTTPServer(("127.0.0.1", 0), Hub) as hub:
        monkeypatch.setitem(user.environment, "HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        monkeypatch.setitem(user.environment, "HF_HUB_CACHE", str(user.home / "hub"))
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        user.serve("hf:owner/twice").stop()
        hub.shutdown()
    serving = user.serve("hf:owner/twice")
    assert (serving.told["name"], serving.ask()) == ("twice", "[[2.0,4.0]]")
    serving.stop()
    assert "cannot be downloaded" in user.atoll("serve", "hf:owner/twice", "--refresh").stderr


def test_changed_options_change_the_answer(user, tmp_path):
    file = table_model(tmp_path)
    for classes, is_reused in (("no,yes", False), ("low,high", False), ("no,yes", True)):
        serving = user.serve(file, "--name", "classes", "--classes", classes, "--missing=nan")
        assert serving.told["is_reused"] == is_reused
        assert [*json.loads(serving.ask())["probabilities"]] == classes.split(",")
        serving.stop()


def test_a_function_for_tables_is_shown_records_which_are_not_sent(user, tmp_path):
    head = "import pandas as pd\nshapes = []\ndef answer(rows: pd.DataFrame):\n"
    serving = user.serve(code(f"{head}    shapes.append(rows.shape)\n    return shapes")(tmp_path))
    assert "[[2,2]]" in serving.ask()  # the only call
    serving.stop()


def test_a_model_that_refuses_made_up_inputs_is_served_with_its_reason(user, tmp_path):
    serving = user.serve(code("def answer(age: int):\n    raise ValueError('adults only')")(tmp_path))
    assert "adults only" in serving.told["request_problem"]
    serving.stop()


def test_the_notebook_of_the_manual_and_a_torch_module_are_served(user):
    (notebook,) = (block for block in examples() if (block.page, block.language) == ("docs/start/serve.md", "python"))
    done = user.run(sys.executable, "-c", notebook.text + MODULE)
    assert done.returncode == 0, done.stderr
    assert "{'value': 1000" in done.stdout
    assert "/v2/models/linear/ask" in done.stdout


def test_the_readme_begins_with_a_chat(user):
    firsts = (
        next(block for block in examples() if block.page == page) for page in ("README.md", "docs/start/index.md")
    )
    (words,) = {tuple(words) for block in firsts for words in commands(block.text)}
    command = shlex.join([*ATOLL, *words])
    # The answer is sampled, so any will do.
    assert user.shell(f"echo 'What is the capital of France?' | {command}").partition("chat ends.")[2].strip()
