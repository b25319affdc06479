"""Fallbacks, and code that calls language models. The core has an upstream, and the tower a small model.

A third site runs the last release, with an upstream and a small model of its own.
"""

import json
import re
import threading
from contextlib import suppress
from types import SimpleNamespace

import grpc
import httpx
import pytest
from daemon_cluster import that_met, wait_for
from released_sites import RELEASE_0_4, released_program

from agent.gateway.grpc.message_classes import message
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers.small_decoder import language_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

HELPER = """
from collections.abc import Iterator

def answer(model: str, question: str, models) -> Iterator[str]:
    asked = {"messages": [{"role": "user", "content": question}], "max_tokens": 3}
    if question == "leave early":
        for _ in range(20):
            next(models[model](**asked, stream=True))
    yield str(models.spare(input=question)["data"][0]["embedding"])
    yield models[model](**asked)["model"]
    chunks = models[model](**asked, stream=True)
    yield "".join(choice["delta"].get("content") or "" for chunk in chunks for choice in chunk["choices"])
"""
SPENDER = """
from collections.abc import Iterator

def answer(calls: int, models) -> RESULT:
    for _ in range(calls):
        models.spare(messages=[{"role": "user", "content": "one two three four"}], max_tokens=4)
"""
CALL_TOKENS = 30
CODE = {
    "spender": SPENDER.replace("RESULT", "int") + "    return calls\n",
    "talker": SPENDER.replace("RESULT", "Iterator[int]") + "        yield 1\n",
    "outer": "def answer(calls: int, models) -> int:\n    return len(models.spender(calls=calls))\n",
    "helper": HELPER,
    "exact": "def answer(count: int) -> int:\n    return 12 // count\n",
    "rough": "def answer(count: int) -> int:\n    return -1\n",
}
FALLBACKS = """
fallback.big = {model = "spare", after_s = 2}
fallback.lost = {model = "small"}
fallback.german = {model = "small"}
fallback.exact = {model = "rough"}
fallback.dated = {model = "spare", after_s = 2}
"""


class Server(SmallModelServer):
    """Its model ``big`` fails as the question says, or is slow while the other one refuses or hangs."""

    def __init__(self):
        super().__init__("big", "spare")
        self.routes["/v1/chat/completions"] = self._answer
        self.fallback_asked = threading.Event()

    def _answer(self, handler):
        body = self.asked[-1][2]
        words = body["messages"][-1]["content"].split()
        fault = words[0] if body["model"] == "big" else ""
        if fault in ("long", "slow"):
            self.fallback_asked.wait(60)
            self.fallback_asked.clear()
        elif words[0] in ("long", "slow"):
            fault = "400" if words[0] == "long" else "hang"
            self.fallback_asked.set()
        error = {"error": {"message": "the engine has failed", "code": 500}}
        with suppress(OSError):
            if fault.isdigit():
                handler.answer(int(fault), error)
            elif fault in ("hang", "event", "break", "drop"):
                handler.close_connection = True
                if body.get("stream"):
                    handler.send_response(200)
                    handler.send_header("Transfer-Encoding", "chunked")
                    handler.end_headers()
                    delta = {"role": "assistant", "content": "a" if fault == "break" else ""}
                    handler.event(json.dumps({"choices": [{"index": 0, "delta": delta}]}))
                if fault == "event":
                    handler.event(json.dumps(error))
                if fault == "hang":
                    handler.connection.recv(1)
                    self.left.set()
            else:
                (handler.stream if body.get("stream") else handler.whole)(body, words)


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    folder = tmp_path_factory.mktemp("fallback")

    def settings(site):
        if site.name == "old":
            site.program = released_program(site.folder / "released", RELEASE_0_4)
            site.configure(f'[upstreams.dated]\nurl = "{server.url}"')
            return
        upstream = f'[upstreams.gpu]\nurl = "{server.url}"\nshared_cache = true' if site.name == "core" else ""
        site.configure(upstream, listen="grpc_port = 8001")

    with (
        Server() as server,
        that_met({"core": "DE", "tower": "FR", "old": "DE"}, settings) as (core, tower, _),
        httpx.Client(base_url=f"http://{tower.http}", trust_env=False, timeout=90) as client,
    ):

        def push(source, name, *options):
            core.cli("model", "push", str(source), "--name", name, "--no-check", "--no-wait", *options)

        def apply(text):
            (folder / "catalog.toml").write_text(text)
            return core.cli("apply", str(folder / "catalog.toml"), "--yes", ok=False)

        for name in ("big", "spare", "lost"):
            push(name, name, "--upstream", "gpu")
        push("lost", "german", "--upstream", "gpu", "--residency", "DE")
        push(language_folder(folder / "small"), "small", "--sites", "tower")
        push("big", "dated", "--upstream", "dated")
        push(folder / "small", "little", "--sites", "old")
        for name, code in CODE.items():
            (folder / f"{name}.py").write_text(code)
            push(folder / f"{name}.py", name, "--sites", "core")
        for name in ("big", "spare", "small", "dated", "little", *CODE):
            wait_for(lambda name=name: client.get(f"/v2/models/{name}/ready").is_success, 120, name, (core, tower))
        applied = apply(FALLBACKS)
        assert applied.returncode == 0, applied.stderr
        made = SimpleNamespace(core=core, tower=tower, client=client, server=server, apply=apply, push=push)
        wait_for(lambda: chat(made, "hello", "lost").is_success, 30, "the fallback", (tower,))
        yield made


def chat(fleet, question, model="big", path="chat/completions", headers=None, **more):
    content = {"model": model, "messages": [{"role": "user", "content": question}], "max_tokens": 3, **more}
    return fleet.client.post(f"/v1/{path}", json=content, headers=headers)


def ending(response):
    return response.status_code, response.headers.get("Atoll-Fallback")


def metric(fleet, start):
    texts = [fleet.client.get(f"http://{site.http}/metrics").text for site in (fleet.core, fleet.tower)]
    return sum(float(line.split()[-1]) for text in texts for line in text.splitlines() if line.startswith(start))


def ask_helper(fleet, model, question):
    response = fleet.client.post("/v2/models/helper/ask", json={"model": model, "question": question})
    assert response.is_success, response.text
    assert "event: error" not in response.text, response.text
    return [json.loads(data) for data in re.findall(r"data: (.*)", response.text)]


def test_the_tokens_of_calls_count_once_for_the_application_and_once_for_their_model(fleet):
    names = "atoll_application_prompt_tokens", "atoll_application_answer_tokens", "atoll_prompt_tokens_total"
    before = [metric(fleet, name) for name in names]
    assert ask_helper(fleet, "spare", "one two") == ["[0.5, -0.25]", "spare", "one two "]
    assert [metric(fleet, name) - count for name, count in zip(names, before, strict=True)] == [54, 4, 54]


def test_code_calls_the_engine_of_another_site_leaves_streams_and_gets_fallbacks(fleet):
    assert ask_helper(fleet, "lost", "hello")[1] == "small"
    assert ask_helper(fleet, "spare", "leave early")[1] == "spare"
    assert ask_helper(fleet, "big", "500")[1:] == ["spare", "500 "]


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("fault", ["500", "429", "503", "event", "hang"])
def test_the_fallback_answers_and_the_first_model_keeps_its_failure(fleet, fault, stream):
    wait_for(lambda: ending(chat(fleet, "hello")) == (200, None))
    failures = metric(fleet, 'nv_inference_request_failure{model="big"')
    tokens = metric(fleet, "atoll_application_prompt_tokens")
    response = chat(fleet, fault, stream=stream)
    assert ending(response) == (200, "spare:1"), response.text
    assert "error" not in response.text
    assert metric(fleet, "atoll_application_prompt_tokens") == tokens + 26
    wait_for(lambda: metric(fleet, 'nv_inference_request_failure{model="big"') >= failures + 2, what="both sites")


def test_a_model_that_keeps_failing_is_shown_although_its_fallback_answers(fleet):
    for _ in range(6):
        assert ending(chat(fleet, "500")) == (200, "spare:1")
    assert metric(fleet, 'atoll_model_failing{model="big"')
    assert metric(fleet, 'atoll_fallbacks_total{model="big",fallback="spare"}') >= 6


def test_a_bad_request_a_named_version_and_a_begun_stream_get_no_fallback(fleet):
    wait_for(lambda: ending(chat(fleet, "hello")) == (200, None))
    assert ending(chat(fleet, "400")) == (400, None)
    assert ending(chat(fleet, "500", "big:1")) == (500, None)
    broken = chat(fleet, "break", stream=True)
    assert ending(broken) == (200, None)
    assert "error" in broken.text


def test_a_late_model_answers_after_all_what_its_fallback_refuses(fleet):
    assert ending(chat(fleet, "long")) == (200, None)


@pytest.mark.parametrize("stream", [False, True])
def test_a_late_model_answers_while_its_fallback_hangs_and_the_fallback_is_stopped(fleet, stream):
    fleet.server.left.clear()
    fleet.server.asked.clear()
    tokens = metric(fleet, "atoll_application_prompt_tokens")
    response = chat(fleet, "slow", stream=stream, headers={"Atoll-Deadline-Ms": "20000"})
    assert ending(response) == (200, None), response.text
    assert "slow" in response.text
    assert fleet.server.left.wait(30)
    assert [body["model"] for _, _, body in fleet.server.asked if "slow" in str(body)] == ["big", "spare"]
    assert metric(fleet, "atoll_application_prompt_tokens") == tokens + 26


@pytest.mark.parametrize("fault", ["drop", "event", "hang"])
def test_the_opening_chunk_from_a_site_of_0_4_does_not_begin_the_answer(fleet, fault):
    wait_for(lambda: ending(chat(fleet, "hello", "dated", stream=True)) == (200, None))
    response = chat(fleet, fault, "dated", stream=True, headers={"Atoll-Deadline-Ms": "20000"})
    assert ending(response) == (200, "spare:1"), response.text
    assert "error" not in response.text


def create_application(fleet, name, limit):
    """Return the headers of a new application, once both upgraded sites know it."""
    applied = fleet.apply(f"[application.{name}]\n{limit}")
    assert applied.returncode == 0, applied.stderr
    token = fleet.core.json("app", "token", "create", name, "--fleet", "--scope", "infer:*")["token"]
    headers = {"Authorization": f"Bearer {token}"}
    for site in (fleet.core, fleet.tower):
        wait_for(lambda site=site: fleet.client.get(f"http://{site.http}/v2/limits", headers=headers).is_success)
    return headers


def wait_for_bill(fleet, name, headers, tokens):
    """Wait until the quota and the usage report have these tokens, and return the report's rows."""

    def find_rows():
        quota = fleet.client.get("/v2/limits", headers=headers).json()["limits"]["tokens_per_month"]
        assert (quota["used"], quota["held"]) == (tokens, 0)
        rows = fleet.tower.get("/1/usage", application=name)["rows"]
        assert sum(row["prompt_tokens"] + row["answer_tokens"] for row in rows) == tokens
        return rows

    return wait_for(find_rows, 30)


def test_the_usage_report_has_the_work_of_a_fallback_under_its_own_name(fleet):
    headers = create_application(fleet, "diverted", "tokens_per_month = 100_000")
    tokens = chat(fleet, "500", headers=headers).json()["usage"]["total_tokens"]
    wait_for_bill(fleet, "diverted", headers, tokens)
    (row,) = fleet.tower.get("/1/usage", application="diverted", by="requested_model,model")["rows"]
    assert (row["requested_model"], row["model"], row["requests"], row["fallbacks"]) == ("big", "spare", 1, 1)
    assert row["compute_s"] > 0


def test_answers_from_a_site_of_0_4_count_in_limits_and_usage(fleet):
    headers = create_application(fleet, "mixed", "tokens_per_month = 100_000")
    tokens = 0
    for model in ("dated", "little"):
        tokens += chat(fleet, "one two", model, headers=headers).json()["usage"]["total_tokens"]
        stream = chat(fleet, "one two", model, headers=headers, stream=True, stream_options={"include_usage": True})
        tokens += int(re.findall(r'"total_tokens": ?(\d+)', stream.text)[-1])
    rows = wait_for_bill(fleet, "mixed", headers, tokens)
    assert not any(row["estimated_tokens"] for row in rows)
    assert sum(row["unmeasured"] for row in rows) == 4, "their compute time is unknown"


@pytest.mark.parametrize(("site", "model"), [("core", "spender"), ("tower", "outer"), ("tower", "talker")])
def test_the_calls_of_one_request_end_with_the_quota_and_are_billed(fleet, site, model):
    headers = create_application(fleet, model, "tokens_per_month = 100")
    url = f"http://{getattr(fleet, site).http}/v2/models/{model}/ask"
    assert fleet.client.post(url, json=1, headers=headers).is_success
    wait_for_bill(fleet, model, headers, CALL_TOKENS)
    assert fleet.client.get(f"http://{fleet.core.http}/v2/limits", headers=headers).json()["is_current"]

    fleet.server.asked.clear()
    response = fleet.client.post(url, json=50, headers=headers)
    assert len(fleet.server.asked) == 3
    assert response.status_code == (200 if model == "talker" else 429)
    assert "insufficient_quota" in response.text
    rows = wait_for_bill(fleet, model, headers, 4 * CALL_TOKENS)
    assert sorted(row["outcome"] for row in rows if row["requests"]) == ["completed", "rejected"]
    assert not metric(fleet, f'atoll_model_failing{{model="{model}"')


def test_a_refused_prompt_is_no_failure_of_the_code_that_has_passed_it_on(fleet):
    response = fleet.client.post("/v2/models/helper/ask", json={"model": "spare", "question": "long"})
    assert "a language model has refused what model 'helper' asked it" in response.text


def test_embeddings_never_come_from_another_model(fleet):
    fleet.server.routes["/v1/embeddings"] = lambda handler: handler.answer(500, {})
    fleet.server.asked.clear()
    response = fleet.client.post("/v1/embeddings", json={"model": "big", "input": "hello"})
    del fleet.server.routes["/v1/embeddings"]
    assert response.is_server_error
    assert "spare" not in [body["model"] for _, _, body in fleet.server.asked]


def test_a_fallback_keeps_to_rights_and_residency(fleet):
    assert ending(chat(fleet, "hello", "german")) == (503, None)
    assert ending(chat(fleet, "hello", "lost", headers={"Atoll-Residency": "DE"})) == (503, None)
    for name, scope, expected in (("narrow", "infer:lost", (503, None)), ("wide", "infer:*", (200, "small:1"))):
        token = re.search(r"atoll_\S+", fleet.tower.cli("app", "token", "create", name, "--scope", scope).stdout)[0]
        for headers in ({"Authorization": f"Bearer {token}"}, {"x-api-key": token}):
            assert ending(chat(fleet, "hello", "lost", headers=headers)) == expected


def test_every_protocol_has_the_fallback(fleet):
    assert chat(fleet, "hello", "lost", "messages").json()["model"] == "small"
    asked = {"model": "lost", "input": "hello", "max_output_tokens": 16, "stream": True}
    assert ending(fleet.client.post("/v1/responses", json=asked)) == (200, "small:1")
    assert fleet.client.get("/v2/models/lost").json()["name"] == "small"
    assert not fleet.client.get("/v2/models/lost/ready").is_success
    assert fleet.client.post("/v2/models/exact/ask", json=0).json() == -1
    assert fleet.client.post("/v2/models/exact/ask", json=0, headers={"Idempotency-Key": "k"}).status_code == 500
    tensor = {"name": "count", "datatype": "BYTES", "shape": [1]}
    response = fleet.client.post("/v2/models/exact/infer", json={"inputs": [tensor | {"data": ["0"]}]})
    assert ending(response) == (200, "rough:1")
    request = message("ModelInferRequest")(model_name="exact", inputs=[tensor], raw_input_contents=[b"\1\0\0\0" + b"0"])
    packed = request.SerializeToString()
    with grpc.insecure_channel(f"{fleet.tower.host}:8001", [("grpc.enable_http_proxy", 0)]) as channel:
        _, call = channel.unary_unary("/inference.GRPCInferenceService/ModelInfer").with_call(packed)
        (streamed,) = channel.stream_stream("/inference.GRPCInferenceService/ModelStreamInfer")(iter([packed]))
    assert ("atoll-fallback", "rough:1") in call.trailing_metadata()
    assert message("ModelStreamInferResponse").FromString(streamed).infer_response.model_name == "rough"


@pytest.mark.parametrize(
    ("name", "model", "error"),
    [
        ("spare", "big", "cycle: spare -> big -> spare"),
        ("big", "smal", "smal, which is not deployed"),
        ("bigg", "small", "bigg, which is not deployed"),
        ("big", "rough", "only one of them is a language model"),
        ("exact", "helper", "no input 'count'"),
    ],
)
def test_apply_refuses_a_fallback_that_cannot_work(fleet, name, model, error):
    refused = fleet.apply(f'[fallback.{name}]\nmodel = "{model}"')
    assert refused.returncode
    assert error in refused.stderr


def test_a_push_keeps_the_fallback_and_a_file_ends_it(fleet):
    fleet.push("gone", "lost", "--upstream", "gpu")
    wait_for(lambda: chat(fleet, "hello", "lost:2").status_code == 503)
    assert ending(chat(fleet, "hello", "lost")) == (200, "small:1")
    fleet.apply('[fallback.lost]\nmodel = "small"\nis_active = false')
    wait_for(lambda: chat(fleet, "hello", "lost").status_code == 503)
