"""Publishing models at two real sites: what is refused, and what is kept."""

import http.client
import io
import json
import re
import threading
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from daemon_cluster import Daemon, patient, that_met, wait_for
from onnx import TensorProto, helper, parser
from openai import OpenAI
from PIL import Image
from preloaded import preloaded
from serving_site import save_model

from tests.packaged_python import packaged_python
from tests.unit.workers.small_decoder import language_folder
from tests.unit.workers.small_encoder import encoder_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

CATBOOST = Path(__file__).parents[2] / "recorded/converted-models/catboost.onnx"
QUESTION = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [1.0]}]}


def times_model(path: Path, factor: float) -> Path:
    return save_model(
        path,
        [
            helper.make_node("Constant", [], ["k"], value_float=float(factor)),
            helper.make_node("Mul", ["x", "k"], ["y"]),
        ],
        [("x", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
    )


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met({"berlin": "DE", "paris": "FR"}) as sites:
        yield sites


def push(site: Daemon, model: Path, name: str, version: str, *more: str, ok: bool = True):
    words = ("model", "push", str(model), "--name", name, "--version", version)
    return site.cli(*words, *more, ok=ok)


def openai(site: Daemon, method: str, path: str, content: object = None, status: int = 200):
    """Ask as OpenAI's clients do, with a key that means nothing here."""
    connection = http.client.HTTPConnection(site.http, timeout=60)
    headers = {"Authorization": "Bearer none", "Content-Type": "application/json"}
    connection.request(method, f"/v1/{path}", json.dumps(content), headers)
    response = connection.getresponse()
    found = json.loads(response.read())
    connection.close()
    assert response.status == status, found
    return found


def is_ready(site: Daemon, model: str) -> bool:
    """Whether the site can have a request answered, by itself or by another one."""
    connection = http.client.HTTPConnection(site.http, timeout=60)
    connection.request("GET", f"/v2/models/{model}/ready")
    status = connection.getresponse().status
    connection.close()
    return status == 200


def answer(site: Daemon, model: str) -> float:
    told = site.cli("infer", model, "--input", "-", "--json", text=json.dumps(QUESTION)).stdout
    return float(json.loads(told)["outputs"][0]["data"][0])


def test_a_wrong_file_harms_no_request_and_a_new_version_stays_everywhere(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    push(berlin, times_model(tmp_path / "2.onnx", 2), "a", "1", "--everywhere")
    three = times_model(tmp_path / "3.onnx", 3)
    refused = push(berlin, three, "a", "1", ok=False)
    assert "--version 2" in refused.stderr
    cut = tmp_path / "cut.onnx"
    cut.write_bytes(three.read_bytes()[:-20])
    assert "cannot be served" in push(berlin, cut, "a", "2", ok=False).stderr
    assert answer(berlin, "a") == answer(paris, "a") == 2.0
    push(berlin, three, "a", "2")
    assert paris.model("a", "2")["state"] == "ready"
    wait_for(lambda: answer(paris, "a") == answer(berlin, "a") == 3.0, 10, "both at 2", sites)
    berlin.cli("rollback", "deployment", "a")
    wait_for(lambda: answer(paris, "a") == answer(berlin, "a") == 2.0, 20, "back at 1", sites)


def test_sites_that_would_lose_a_model_are_named_whatever_takes_it_away(sites: list[Daemon], tmp_path: Path) -> None:
    berlin = sites[0]
    model = times_model(tmp_path / "m.onnx", 2)
    push(berlin, model, "d", "1", "--sites", "berlin")
    push(berlin, model, "d", "2", "--everywhere")
    file = tmp_path / "catalog.toml"
    documents = berlin.cli("get", "model", "d:2").stdout
    file.write_text(documents.replace("source =", 'residency = ["DE"]\nsource ='))
    for words in (
        ("model", "push", str(model), "--name", "d", "--version", "3", "--sites", "berlin"),
        ("apply", str(file)),
    ):
        refused = berlin.cli(*words, ok=False)
        assert refused.returncode == 1, words
        assert "paris would lose d" in refused.stderr
        assert "--yes" in refused.stderr
    back = berlin.cli("rollback", "deployment", "d")
    assert "note: paris would lose d" in back.stderr, "told, and done: it must work in a script"
    assert "paris is in FR" in push(berlin, model, "e", "1", "--sites", "paris", "--residency", "DE").stderr


def test_a_smoke_test_stays_within_the_residency(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    outputs = [{"name": "y", "shape": [1], "datatype": "FP32", "data": [4711.0]}]
    (test := tmp_path / "test.json").write_text(json.dumps({**QUESTION, "outputs": outputs}))
    push(berlin, times_model(tmp_path / "1.onnx", 4711), "scan", "1", "--residency", "DE", "--golden", str(test))
    document = wait_for(lambda: paris.cli("get", "model", "scan:1", ok=False).stdout, 30, "paris knows it", sites)
    assert '"outputs' not in document
    (digest,) = re.findall("file:([0-9a-f]{64})", document)
    assert [(site.state_dir / "blobs/data" / digest).exists() for site in sites] == [True, False]
    refused = push(berlin, times_model(tmp_path / "2.onnx", 4811), "scan", "2", "--no-check", ok=False)
    assert "fails its smoke test (golden question): output 'y' differs" in refused.stderr
    berlin.cli("model", "deploy", "scan:1")


def test_a_file_that_the_disk_damages_is_mended_while_the_site_runs(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    push(berlin, times_model(tmp_path / "m.onnx", 11), "f", "1", "--everywhere")
    (row,) = [row for row in berlin.get("/1/models")["models"] if row["name"] == "f"]
    file = berlin.state_dir / "blobs/data" / row["digest"]
    right = file.read_bytes()
    file.write_bytes(right[:-9] + bytes([right[-9] ^ 1]) + right[-8:])
    wait_for(lambda: "is damaged on this site" in berlin.log(), 30, "it is found", sites)
    wait_for(lambda: file.exists() and file.read_bytes() == right, 30, "it is mended", sites)
    assert answer(berlin, "f") == answer(paris, "f") == 11.0


EXPORT = """
import json, sys, torch

layer, ones = torch.nn.Linear(64, 32).eval(), torch.ones(1, 64)
torch.onnx.export(layer, (ones,), sys.argv[1], input_names=["x"], output_names=["y"], verbose=False)
print(json.dumps(layer(ones).flatten().tolist()))
"""


def test_what_pytorch_exports_is_served_with_its_weights_in_a_second_file(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    exported, script = tmp_path / "m.onnx", tmp_path / "export.py"
    script.write_text(EXPORT)
    done = preloaded(for_sites=True).run([str(script), str(exported)], "", "", patient(120))
    expected = json.loads(done.stdout.splitlines()[-1])
    data = tmp_path / "m.onnx.data"
    weights = data.read_bytes()
    push(berlin, exported, "w", "1", "--everywhere")
    given = {"name": "x", "shape": [1, 64], "datatype": "FP32", "data": [1.0] * 64}
    asked = json.dumps({"inputs": [given]})
    told = paris.cli("infer", "w", "--input", "-", "--json", text=asked).stdout

    assert json.loads(told)["outputs"][0]["data"] == pytest.approx(expected, rel=1e-4, abs=1e-5)
    data.write_bytes(weights[::-1])
    assert "published already, with other bytes" in push(berlin, exported, "w", "1", ok=False).stderr
    data.write_bytes(weights[:-4])
    assert "does not hold the model's weights" in push(berlin, exported, "w", "2", ok=False).stderr


def test_two_admins_at_once_publish_one_content(sites: list[Daemon], tmp_path: Path) -> None:
    berlin, paris = sites
    key = str(berlin.state_dir / "identity/admin.key")
    codes: dict[float, int] = {}

    def publish(site: Daemon, factor: float, *more: str) -> None:
        model = times_model(tmp_path / f"{factor}.onnx", factor)
        codes[factor] = push(site, model, "b", "1", "--everywhere", *more, ok=False).returncode

    threads = [
        threading.Thread(target=publish, args=(berlin, 5.0)),
        threading.Thread(target=publish, args=(paris, 7.0, "--admin-key", key)),
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    wait_for(lambda: answer(berlin, "b:1") == answer(paris, "b:1"), 20, "they agree", sites)
    assert codes[answer(berlin, "b:1")] == 0


def test_a_classifier_with_dictionaries_answers_with_tensors(sites: list[Daemon]) -> None:
    push(sites[0], CATBOOST, "c", "1")
    flower = {"name": "features", "shape": [1, 4], "datatype": "FP32", "data": [5.1, 3.5, 1.4, 0.2]}
    asked = json.dumps({"inputs": [flower]})
    told = sites[0].cli("infer", "c", "--input", "-", "--json", text=asked).stdout
    label, probabilities = json.loads(told)["outputs"]
    assert label["data"] == ["setosa"]
    assert probabilities["shape"] == [1, 3]
    assert probabilities["data"] == pytest.approx([0.8472262, 0.0814073, 0.0713666])


READER = """
import numpy as np


def answer(text: str, models) -> str:
    print("asked for", text)
    doubled = models.twice(x=np.array([text], np.float32))["y"]
    return f"twice {text} is {doubled.item():g}"
"""


def wait_for_answer(site: Daemon, text: str, expected: str) -> None:
    """Ask until the sites have heard from each other who serves the model."""
    given = {"name": "text", "shape": [1], "datatype": "BYTES", "data": [text]}
    asked = json.dumps({"inputs": [given]})

    def is_answered() -> bool:
        done = site.cli("infer", "reader", "--input", "-", "--json", text=asked, ok=False)
        if done.returncode != 0:
            return False
        told = json.loads(done.stdout)
        found = f"{told['outputs'][0]['data'][0]}, says {told['parameters']['served_by']}"
        return found == expected

    wait_for(is_answered, 30, expected, [site])


def test_code_around_a_model_answers_everywhere_and_runs_where_it_is_approved(
    sites: list[Daemon], tmp_path: Path
) -> None:
    berlin, paris = sites
    push(berlin, times_model(tmp_path / "2.onnx", 2), "twice", "1")
    code = tmp_path / "reader"
    code.mkdir()
    (code / "serve.py").write_text(READER)
    published = berlin.cli("model", "push", str(code), "--name", "reader", "--everywhere")
    assert "published reader:1" in published.stdout
    assert "paris does not serve it yet: its code is not approved here" in published.stderr
    wait_for_answer(paris, "4", "twice 4 is 8, says berlin")
    said = "asked for 4"
    wait_for(lambda: said in berlin.cli("model", "logs", "reader").stdout, 10, said, sites)
    (row,) = paris.json("code", "list")["code"]
    assert row["models"][0]["state"] == "refused"
    assert "def answer(text: str, models)" in paris.cli("code", "show", row["digest"][:8]).stdout
    paris.cli("code", "approve", row["digest"][:8])
    wait_for_answer(paris, "5", "twice 5 is 10, says paris")
    paris.cli("code", "revoke", row["digest"][:8])
    wait_for_answer(paris, "6", "twice 6 is 12, says berlin")


def test_a_language_model_is_pushed_as_a_folder_and_answers_piece_by_piece_at_both_sites(
    sites: list[Daemon], tmp_path: Path
) -> None:
    berlin = sites[0]
    push(berlin, language_folder(tmp_path / "smol"), "smol", "1")
    request = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 30, "temperature": 0}
    found = []
    for site in sites:
        wait_for(lambda: is_ready(site, "smol"), 30, "the site knows who serves it", sites)  # noqa: B023
        asked = urllib.request.Request(
            f"http://{site.http}/v2/models/smol/ask", json.dumps(request).encode(), {"Content-Type": "application/json"}
        )
        with urllib.request.urlopen(asked, timeout=60) as answer:
            events = [json.loads(line[6:]) for line in answer if line.startswith(b"data: ")]
        assert events[-1]["usage"]["prompt_tokens"] == 11
        found.append("".join(event["text"] for event in events))
    assert found[0] == found[1] != ""
    for site in sites:
        assert openai(site, "GET", "models")["data"][0]["id"] == "smol"
        whole = openai(site, "POST", "chat/completions", {"model": "smol", **request})
        assert whole["choices"][0]["message"]["content"] == found[0]
    long = openai(sites[1], "POST", "completions", {"model": "smol", "prompt": "a" * 2000}, 400)
    assert long["error"]["code"] == "context_length_exceeded"
    assert "has 2001 tokens, and the model takes 1024" in long["error"]["message"]
    none = openai(sites[1], "POST", "chat/completions", {"model": "a", **request}, 404)
    assert "there is no language model 'a'" in none["error"]["message"]
    wait_for(lambda: "language smol:1" in str(berlin.get("/1/status")), 5, "the process shown", sites)


def test_langchains_client_streams_calls_functions_and_gets_objects(sites: list[Daemon], tmp_path: Path) -> None:
    from langchain_openai import ChatOpenAI  # noqa: PLC0415 - takes a second

    push(sites[0], language_folder(tmp_path / "chain"), "chain", "1")
    wait_for(lambda: is_ready(sites[1], "chain"), 30, "the site knows who serves it", sites)
    address = f"http://{sites[1].http}/v1"
    model = ChatOpenAI(base_url=address, api_key="none", model="chain", temperature=0, max_tokens=300)
    whole = model.invoke("Hi")
    first, *more = model.stream("Hi", stream_usage=True)
    streamed = sum(more, first)
    assert streamed.content == whole.content != ""
    assert streamed.usage_metadata["total_tokens"] == whole.usage_metadata["total_tokens"]

    wanted = {
        "title": "measure",
        "description": "Measure how warm a room is",
        "type": "object",
        "properties": {"room": {"enum": ["kitchen", "cellar"]}, "is_exact": {"type": "boolean"}},
        "required": ["room", "is_exact"],
        "additionalProperties": False,
    }
    called = model.bind_tools([wanted], tool_choice="any")
    asked = called.invoke("How warm is it?")
    (call,) = asked.tool_calls
    assert call["args"]["room"] in ("kitchen", "cellar")
    first, *more = called.stream("How warm is it?")
    assert sum(more, first).tool_calls[0]["args"] == call["args"]
    result = {"role": "tool", "tool_call_id": call["id"], "content": "12 °C"}
    assert model.invoke([("user", "How warm is it?"), asked, result]).content
    for method in ("json_schema", "function_calling"):
        found = model.with_structured_output(wanted, method=method).invoke("How warm is it?")
        assert found.keys() == {"room", "is_exact"}


def test_embeddings_and_scores_are_the_same_at_both_sites(sites: list[Daemon], tmp_path: Path) -> None:
    push(sites[0], encoder_folder(tmp_path / "e"), "embed", "1")
    push(sites[0], encoder_folder(tmp_path / "r", "rerank"), "rate", "1")
    texts = ["the truck brings parcels", "invoice"]
    found = []
    for site in sites:
        wait_for(lambda: is_ready(site, "embed") and is_ready(site, "rate"), 30, "both", sites)  # noqa: B023
        plain = openai(site, "POST", "embeddings", {"model": "embed", "input": texts})
        with OpenAI(base_url=f"http://{site.http}/v1", api_key="none") as client:
            packed = client.embeddings.create(model="embed", input=texts)  # asks for base64
        assert plain["usage"] == packed.usage.model_dump() == {"prompt_tokens": 9, "total_tokens": 9}
        for entry, other in zip(plain["data"], packed.data, strict=True):
            assert entry["embedding"] == pytest.approx(other.embedding, abs=1e-6)
        rated = {"model": "rate", "query": "invoice", "documents": texts, "top_n": 1}
        (best,) = openai(site, "POST", "rerank", rated)["results"]
        found.append((plain["data"], best))
    assert found[0] == found[1]
    long = openai(sites[1], "POST", "embeddings", {"model": "embed", "input": "a " * 99}, 400)
    assert long["error"]["code"] == "context_length_exceeded"
    assert "input has 101 tokens, and the model takes 64" in long["error"]["message"]
    wrong = openai(sites[1], "POST", "rerank", {**rated, "model": "embed"}, 400)
    assert "send requests for it to /v1/embeddings" in wrong["error"]["message"]


def test_the_official_client_gets_calls_by_their_schema_and_several_answers(sites: list[Daemon]) -> None:
    """The model of the test before has random weights, so only what confines it gives an answer sense."""
    room = {"type": "object", "properties": {"room": {"enum": ["cellar"]}}, "required": ["room"]}
    tools = [{"type": "function", "function": {"name": "measure", "parameters": room}}]
    asked = {"model": "smol", "messages": [{"role": "user", "content": "Warm?"}], "tools": tools}
    with OpenAI(base_url=f"http://{sites[1].http}/v1", api_key="none", max_retries=0) as client:
        with client.chat.completions.stream(**asked, tool_choice="required") as stream:
            (choice,) = stream.get_final_completion().choices
        assert (choice.finish_reason, choice.message.role) == ("tool_calls", "assistant")
        (call,) = choice.message.tool_calls or ()
        assert (call.function.name, call.function.arguments) == ("measure", '{"room": "cellar"}')
        result = {"role": "tool", "tool_call_id": call.id, "content": "12"}
        asked["messages"] += [choice.message, result]
        several = client.chat.completions.create(**asked, n=3, seed=1, max_tokens=5)
    assert [answer.index for answer in several.choices] == [0, 1, 2]
    assert len({answer.message.content for answer in several.choices}) > 1
    assert several.usage
    assert several.usage.completion_tokens <= 15


@pytest.fixture
def sites_with_extensions() -> Iterator[list[Daemon]]:
    def use_packaged_python(site: Daemon) -> None:
        site.program = (packaged_python(), "-m", "agent")

    with that_met({"rome": "IT"}, use_packaged_python) as sites:
        yield sites


def test_a_broken_image_ends_nothing_but_its_own_request(sites_with_extensions: list[Daemon], tmp_path: Path) -> None:
    """The decoder of onnxruntime-extensions ends its process."""
    sites = sites_with_extensions
    model = parser.parse_model(
        """<ir_version: 8, opset_import: ["" : 17, "com.microsoft.extensions" : 1]>
        g (uint8[N] x) => (uint8[H, W, 3] y) { y = com.microsoft.extensions.DecodeImage(x) }"""
    )
    (tmp_path / "i.onnx").write_bytes(model.SerializeToString())
    push(sites[0], tmp_path / "i.onnx", "i", "1")
    push(sites[0], times_model(tmp_path / "5.onnx", 5), "beside", "1")
    worker = sites[0].pid_of("model-worker")
    picture = io.BytesIO()
    Image.new("RGB", (6, 4), "red").save(picture, "JPEG")

    def decoded(content: bytes, *, ok: bool = True) -> str:
        given = {"name": "x", "shape": [len(content)], "datatype": "UINT8", "data": list(content)}
        asked = json.dumps({"inputs": [given]})
        told = sites[0].cli("infer", "i", "--input", "-", "--json", text=asked, ok=ok)
        return told.stdout or told.stderr

    assert json.loads(decoded(picture.getvalue()))["outputs"][0]["shape"] == [4, 6, 3]
    assert "ended its process" in decoded(b"hello" * 10, ok=False)
    assert answer(sites[0], "beside") == 5.0
    assert sites[0].pid_of("model-worker") == worker

    def is_decoded() -> bool:
        return json.loads(decoded(picture.getvalue()))["outputs"][0]["shape"] == [4, 6, 3]

    wait_for(is_decoded, 20, "another process decodes", sites)
