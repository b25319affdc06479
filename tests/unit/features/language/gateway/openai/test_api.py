"""Answers that the client gets when the model has finished."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.features.applications.gateway.application_limits import ApplicationLimits
from agent.features.language.gateway.openai import api
from agent.features.language.gateway.openai.api import Client, OpenAiApi
from agent.features.language.logic.openai_response_bodies import openai_error
from agent.foundation.errors import NotFound, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.authorization import RUN_MODEL
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.routing.view import View
from agent.logic.serving.error_responses import ScopeLacking
from agent.logic.serving.token_authentication import Application
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import KnownModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewaySettings
from tests.gateway_routes import ROUTES

CLIENT = Client(Application("me"), RUN_MODEL)
MODEL = KnownModel(model_key("smol", "1"), "smol", "1", True, (), kind_name="language")
CODE = KnownModel(model_key("ears", "1"), "ears", "1", True, (), kind_name="code")
SIGN_OF_LIFE = {"text": ""}


class Site:
    """A site whose model, or an upstream's, writes ``pieces``."""

    def __init__(self, *pieces: dict[str, Any], status: int = 200) -> None:
        self.pieces, self.status = pieces, status
        self.asked: list[InferenceRequest] = []
        self.key: str | None = None
        self.outcome = RequestOutcome()
        state = SimpleNamespace(view=View(ViewChange(bytes(32), "a", "DE", False, known=(MODEL, CODE))))
        state.limits = GatewaySettings("", "").limits
        self.models = SimpleNamespace(respond=lambda asked, outcome, respond: respond(asked, outcome))
        self.api = OpenAiApi(
            Mock(state=state, inference=self, bodies=self, server_metadata=AsyncMock(), endpoints=self, routes=ROUTES)
        )

    @asynccontextmanager
    async def body(self, request: Any, _: str, deadline: float) -> AsyncIterator[bytes]:
        self.waits_for_memory_s = deadline - monotonic_s()
        yield request.content

    async def recorded(self, request: Any, answer: Any) -> Any:
        asked = InferenceRequest("r", RoutingRequest(MODEL), None, b"", 0.0, idempotency_key=self.key)
        return await answer(request, asked, self.outcome)

    async def last_answer(self, request: InferenceRequest, _: RequestOutcome) -> InferenceResponse:
        self.asked.append(request)
        body = json.dumps({"outputs": [{"data": [json.dumps(self.pieces[-1], separators=(",", ":"))]}]})
        return InferenceResponse(self.status, body.encode(), None, "far")

    async def ask(self, path: str, **content: Any) -> Any:
        text = json.dumps({"model": "smol", **content}).encode()
        request = SimpleNamespace(path=path, headers={}, match_info={}, content=text)
        handler = self.api.embed if path == "/v1/embeddings" else self.api.complete
        return await handler(request, CLIENT)


QUESTIONS: dict[str, dict[str, Any]] = {"/v1/embeddings": {"input": "a"}, "/v1/completions": {"prompt": "a"}}


@pytest.fixture(params=QUESTIONS)
def path(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def test_what_an_upstream_has_written_is_not_changed(path: str) -> None:
    site = Site({"written": ": at work"}, {"written": '{"id": 7}'})
    response = await site.ask(path, **QUESTIONS[path])
    assert (response.status, response.body) == (200, b'{"id": 7}')
    assert response.headers["Atoll-Served-By"] == "far"


async def test_an_error_is_returned_as_it_is(path: str) -> None:
    response = await Site(SIGN_OF_LIFE, status=400).ask(path, **QUESTIONS[path])
    assert response.status == 400
    assert b"outputs" in response.body


async def test_an_encoder_s_answer_is_a_list_of_the_api() -> None:
    response = await Site({"data": [1]}).ask("/v1/embeddings", input="a")
    assert json.loads(response.body) == {"object": "list", "model": "smol", "data": [1]}


async def test_a_text_is_an_object_of_the_api() -> None:
    last = {"text": "b", "finish_reason": "stop", "usage": {"total_tokens": 2}}
    response = await Site(SIGN_OF_LIFE, last).ask("/v1/completions", prompt="a")
    found = json.loads(response.body)
    assert (found["object"], found["choices"][0]["text"]) == ("text_completion", "b")


async def test_what_the_site_does_not_have_is_named_in_the_clients_form() -> None:
    request: Any = SimpleNamespace(method="GET", path="/v1/responses/resp_1")
    response = await Site().api.unknown(request, CLIENT)
    found = json.loads(openai_error(response.status, response.body))["error"]
    assert (response.status, found["code"]) == (404, "unknown_url")
    assert "there is no GET /v1/responses/resp_1; sites store no responses" in found["message"]
    request.method, request.path = "GET", "/v1/v1/embeddings/"
    response = await Site().api.unknown(request, CLIENT)
    assert "use POST /v1/embeddings" in json.loads(response.body)["error"]


async def test_a_model_is_described_if_it_is_listed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def described(model: str) -> str:
        request: Any = SimpleNamespace(headers={}, match_info={"model": model})
        return json.loads((await Site().api.model(request, CLIENT)).body)["id"]

    monkeypatch.setattr(api, "is_transcriber", lambda _: True)
    assert [await described(name) for name in ("smol", "smol:1", "ears")] == ["smol", "smol", "ears"]
    monkeypatch.setattr(api, "is_transcriber", lambda _: False)
    for model in ("smol:9", "ears", "other"):
        with pytest.raises(NotFound):
            await described(model)


async def test_an_idempotency_key_is_refused_by_name_wherever_the_model_is() -> None:
    site = Site({"written": "{}"})
    site.key = "once"
    with pytest.raises(UsageError, match="without Idempotency-Key"):
        await site.ask("/v1/completions", prompt="a")


async def test_language_models_and_code_that_transcribes_are_listed() -> None:
    with patch("agent.features.language.gateway.openai.api.is_transcriber", side_effect=[True, False]):
        for expected in (["ears", "smol"], ["smol"]):
            response = await Site().api.models(Mock(headers={}), CLIENT)
            listed = json.loads(response.body)
            assert (listed["object"], [model["id"] for model in listed["data"]]) == ("list", expected)


async def test_an_answer_in_the_client_s_own_api_is_not_translated() -> None:
    site = Site({"written": '{"id": 7}', "is_native": True})
    request = SimpleNamespace(headers={}, match_info={}, content=b'{"model": "smol", "input": "a"}')
    response = await site.api.translate("/responses", request, CLIENT)
    assert response.body == b'{"id": 7}'


@pytest.mark.parametrize("other", ["acme-desk", "m1"])
async def test_a_servers_name_for_a_model_resolves_among_the_models_of_the_token(other):
    known = tuple(
        KnownModel(model_key(name, "1"), name, "1", True, (), kind_name="upstream", name_at_upstream="m1")
        for name in (other, "zeta-letters")
    )
    site = Site()
    site.api._state.view = View(ViewChange(bytes(32), "a", "DE", False, known=known))

    async def describe(own_model):
        client = Client(Application("zeta", frozenset({f"infer:{own_model}"})), RUN_MODEL)
        response = await site.api.model(SimpleNamespace(headers={}, match_info={"model": "m1"}), client)
        return json.loads(response.body)["id"]

    assert await describe("zeta-letters") == "zeta-letters"
    with pytest.raises(ScopeLacking, match="lacks the scope infer:m1") as refused:
        await describe("unrelated")
    assert refused.value.scope == "infer:m1"


async def test_latest_means_the_deployed_version():
    request = SimpleNamespace(headers={}, match_info={}, content=b'{"model": "smol:latest", "input": "a"}')
    await Site({"written": "{}", "is_native": True}).api.translate("/responses", request, CLIENT)
    assert request.match_info == {"model": "smol"}


async def test_a_model_that_is_not_deployed_is_answered_with_the_command_that_deploys_it():
    site, known = Site(), KnownModel(model_key("smol", "1"), "smol", "1", False, (), kind_name="language")
    site.api._state.view = View(ViewChange(bytes(32), "a", "DE", False, known=(known,)))
    request = SimpleNamespace(headers={}, match_info={}, content=b'{"model": "smol", "input": "a"}')
    with pytest.raises(NotFound, match="`atoll model deploy smol`"):
        await site.api.translate("/responses", request, CLIENT)


@pytest.mark.parametrize(("limit", "expected"), [("requests_at_once", 1), ("requests_per_day", 4)])
async def test_several_prompts_run_one_at_a_time_under_a_limit_of_requests_at_once(limit, expected):
    usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
    usage["prompt_tokens_details"] = {"cached_tokens": 0}
    site = Site({"text": "b", "finish_reason": "stop", "usage": usage})
    site.api._state.limits = SimpleNamespace(deadline_max_s=60.0, request_bytes_max=1 << 20)
    limits = ApplicationLimits()
    limits.set_entries({"me": ApplicationEntry("application", "me", **{limit: 4})})
    site.outcome.permit = limits.admit("me", MODEL)
    answer = site.last_answer
    waiting = []

    async def answer_slowly(request, outcome):
        response = await answer(request, outcome)
        await asyncio.sleep(0)
        waiting.append(len(site.asked) - len(waiting))
        return response

    site.last_answer = answer_slowly
    response = await site.ask("/v1/completions", prompt=list("abcdef"))
    limits.close()
    assert len(json.loads(response.body)["choices"]) == 6
    assert max(waiting) == expected


async def test_a_body_waits_for_memory_until_the_requests_deadline(path: str) -> None:
    site = Site({"error": {"message": "busy"}}, status=503)
    await site.ask(path, **QUESTIONS[path])
    assert site.waits_for_memory_s == pytest.approx(60, abs=20)
