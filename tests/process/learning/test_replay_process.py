"""A real site collects from each kind of model, and replays requests by the routes that they came by."""

import json

import httpx
import numpy as np
import pytest
from daemon_cluster import found, running, scratch, wait_for
from skl2onnx import to_onnx
from sklearn.linear_model import LogisticRegression
from streams.stream_sites import push_code, table, wait_for_reason

from agent.features.learning.logic.contract import difference
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.local_models import LocalModels
from agent.foundation.errors import UsageError
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

ROWS, CLASSES = np.array([[-1, 0], [1, 0]], np.float32), ["ok", "bad"]
CODE = {
    "risk": 'def answer(age: float, smokes: bool = False) -> dict:\n    return {"ill": "yes", "cost": 3}',
    "unclear": 'def answer(age: float) -> dict:\n    return {"ill": "yes", "cost": 3}',
    "talk": "def answer(text: str):\n    yield text",
}


@pytest.fixture(scope="module")
def server():
    with SmallModelServer("small") as made:
        yield made


@pytest.fixture(scope="module")
def site(server):
    settings = table("serving.code", allowed="signers", processes=1)
    settings += "".join(table(f"datasets.{name}", collect=name) for name in ("parts", "talk", "chat", "unclear"))
    settings += table("datasets.risk", collect="risk", answer_field="ill") + table("upstreams.big", url=server.url)
    with scratch() as folder, running(made := found(folder, "shop", extra=settings)):
        made.start().wait_ready()
        (folder / "parts.onnx").write_bytes(to_onnx(LogisticRegression().fit(ROWS, CLASSES), ROWS).SerializeToString())
        made.cli("model", "push", str(folder / "parts.onnx"), "--name", "parts", "--version", "1")
        for name, code in CODE.items():
            push_code(made, name, code, "--no-check")
        wait_for(lambda: made.get("/1/samples")["datasets"], 60, "the worker runs", [made])
        yield made


def post(site, path, **request):
    answer = httpx.post(f"http://{site.http}/v2/models/{path}", **request, timeout=60, trust_env=False)
    assert answer.is_success, answer.text
    return answer


def kept(site, model, labels, **request):
    request_id = post(site, f"{model}/ask", **request).headers["Atoll-Request-Id"]
    post(site, f"{model}/feedback", json={"id": request_id, "labels": labels})
    samples = site.get(f"/1/samples/{model}", labeller="application")["samples"]
    return {sample["label"]: (sample["cells"], sample["answer"]) for sample in samples}


def test_requests_are_kept_with_and_without_an_optional_input(site):
    assert kept(site, "risk", ["no"], json={"age": 3})["no"] == ({"age": 3}, "yes")
    form = {"age": (None, "70"), "smokes": (None, "true")}
    assert kept(site, "risk", ["yes"], files=form)["yes"] == ({"age": 70, "smokes": True}, "yes")


def test_each_row_of_a_batch_is_kept_with_its_answer(site):
    assert kept(site, "parts", CLASSES, json=ROWS.tolist()) == {
        "ok": ({"X_0": -1, "X_1": 0}, "ok"),
        "bad": ({"X_0": 1, "X_1": 0}, "bad"),
    }


def test_the_status_asks_for_the_field(site):
    post(site, "unclear/ask", json={"age": 3})
    wait_for_reason(site, "data set unclear cannot read its model's answers")


def test_the_status_says_that_no_label_fits_an_upstream_model(site):
    site.cli("model", "push", "small", "--upstream", "big", "--name", "chat")
    chat = {"model": "chat", "messages": [{"role": "user", "content": "hello"}]}
    httpx.post(f"http://{site.http}/v1/chat/completions", json=chat, timeout=60, trust_env=False).raise_for_status()
    wait_for_reason(site, "model 'chat' is a language model")


def test_the_status_says_that_no_label_fits_a_generator(site):
    post(site, "talk/ask", content="hello")
    wait_for_reason(site, "model 'talk' responds in pieces")


async def test_a_request_is_replayed_in_each_form(site):
    def request(body, content_type=None, header_bytes=None):
        return TappedRequest("r", "app", "parts", "1", body, b"", content_type, header_bytes)

    def header(outputs=(), **content):
        inputs = [{"name": "X", "datatype": "FP32", "shape": [2, 2], **content}]
        return json.dumps({"inputs": inputs, "outputs": outputs}).encode()

    models, pins = LocalModels(next(site.folder.rglob("calls.sock"))), ("parts:1",)
    binary = header(parameters={"binary_data_size": ROWS.nbytes})
    best = [{"name": "output_probability", "parameters": {"classification": 1}}]
    try:
        for sent in (
            request(json.dumps(ROWS.tolist()).encode(), ""),
            request(header(data=ROWS.tolist())),
            request(header(best, data=ROWS.tolist())),
            request(binary + ROWS.tobytes(), None, len(binary)),
            request(ROWS.tobytes(), None, 0),
        ):
            results = await models.replay(sent, pins, classes=sorted(CLASSES))
            assert [result.label for result in results] == CLASSES, sent
            assert difference(*results) == ""
        with pytest.raises(UsageError):
            await models.replay(wrong := request(b'{"age": 3}', ""), pins)
        assert (await models.refusal(wrong, pins)).endswith("it takes X as FP32 [-1, 2]")
    finally:
        models._client.close()
