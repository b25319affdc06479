"""Serves OpenAI's and Anthropic's APIs for language models, at this site or the nearest one that has the model.

Only the form is translated: a request goes the same way as one to ``/v2/models/M/infer``, with the same tokens,
residency labels, audit entries and counters.

Source: OpenAI API reference, "Chat Completions", "Completions", "Embeddings", "Audio" and "Models"; Jina AI API
reference, "Rerank".
"""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION, CONTENT_TYPE

from agent.drivers.system.clock import wall_s
from agent.drivers.system.link_timeouts import link_timeout
from agent.features.language.gateway.openai import document
from agent.features.language.gateway.openai.many_embeddings import ManyEmbeddings, has_several_texts
from agent.features.language.gateway.openai.several_prompts import answer_each, has_several_prompts
from agent.features.language.gateway.openai.text_exchange import (
    allow_binary,
    content_of,
    pass_binary,
    response_of,
    text_of,
    upstream_body,
    with_content,
)
from agent.features.language.gateway.openai.translated_routes import CALLER_TOKEN, ItemMemory, answer_translated
from agent.features.language.logic.encoder_request import ONLY_FIRST
from agent.features.language.logic.openai_response_bodies import TextResponse, list_response, openai_error
from agent.features.language.logic.server_model_names import LATEST, is_same_model
from agent.features.language.logic.text_request import drop_unused, schema_format
from agent.features.language.logic.transcription_request import read_transcription
from agent.features.language.logic.translation.messages_answer import anthropic_error
from agent.features.language.logic.translation.routes import ROUTES
from agent.foundation.errors import AtollError, NotFound, UsageError
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.long_responses import in_turns, json_list
from agent.gateway.core.request_outcomes import RequestOutcome
from agent.gateway.requests.authorization import APPLICATION, Scope
from agent.gateway.requests.headers import priority_of, read_deadline, read_request_id, text_until
from agent.gateway.requests.inference import takes_no_key
from agent.gateway.rest.answer_streams import EVENTS, AnswerStream, Encoding
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import Responder, json_response
from agent.gateway.rest.openapi import documented
from agent.gateway.rest.routes import Route
from agent.logic.routing.site_eligibility import RoutingRequest, resolve
from agent.logic.routing.view import View
from agent.logic.serving.error_responses import OK, ScopeLacking, error_body, status_of
from agent.logic.serving.json_size_limits import check_json_nesting, check_json_size
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.language_tasks import EMBED, RERANK
from agent.logic.serving.plain_input_conversion import form_request
from agent.logic.serving.plain_output_conversion import JSON, plain_response
from agent.logic.serving.token_authentication import Application
from agent.logic.serving.transcribers import is_transcriber
from agent.wire.gateway_control_messages import KnownModel

TOKEN_START = "Bearer atoll_"  # noqa: S105 - how every token begins
KEY_HEADER, VERSION_HEADER = "x-api-key", "anthropic-version"
"""Anthropic's clients send their key in ``KEY_HEADER``, and can be recognized by ``VERSION_HEADER``."""
LIST_S = 1.0
"""A list of models waits this long for the signature of each model with code."""


@dataclass(frozen=True, slots=True)
class Client:
    """An authenticated application, and the scope of the route that it calls."""

    application: Application
    scope: Scope

    def require(self, model: str = "") -> None:
        """Raise ``ScopeLacking`` unless it may call the route for this model."""
        self.application.require(self.scope.needs({"model": model}))

    def may_use(self, model: str) -> bool:
        """Whether it may call the route for this model."""
        try:
            self.require(model)
        except ScopeLacking:
            return False
        return True


Handler = Callable[[web.Request, Client], Awaitable[web.StreamResponse]]
_JsonResponder = Callable[
    [dict[str, Any], web.Request, InferenceRequest, RequestOutcome], Awaitable[web.StreamResponse]
]


class OpenAiApi:
    """The handlers of the routes. Each calls ``Client.require`` as soon as it knows the model."""

    def __init__(self, gateway: Gateway) -> None:
        self._state, self._inference, self._bodies = gateway.state, gateway.inference, gateway.bodies
        self._server_metadata, self._routes = gateway.server_metadata, gateway.routes
        self._endpoints, self._authorizer = gateway.endpoints, gateway.authorizer
        self._memory = ItemMemory()
        self._many_embeddings = ManyEmbeddings(gateway)

    def guard(
        self, method: str, handler: Handler, scope: Scope
    ) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        """Return the handler of a route, which reads tokens as the clients of these APIs send them."""

        async def authenticated(request: web.Request) -> web.StreamResponse:
            keys = [f"Bearer {key}" for key in request.headers.getall(KEY_HEADER, ())]
            given = request.headers.getall(AUTHORIZATION, [])
            given = [*given, *(key for key in keys if key not in given)]
            # These clients cannot be used without a key, so people invent one, also beside a token in the other header.
            tokens = [key for key in given if key.startswith(TOKEN_START)]
            if tokens or not self._authorizer.is_token_required:
                given = tokens
            application = self._authorizer.authenticate(given, request.remote, request.headers)
            request[APPLICATION] = application.name
            token = "" if application.scopes is None else given[0].split()[-1]
            if application.name in self._state.applications:  # its conversations outlive the change of a token
                token = f"application {application.name}"
            request[CALLER_TOKEN] = hashlib.sha256(token.encode()).digest()
            try:
                return await handler(request, Client(application, scope))
            except AtollError as error:  # once a request has a model, its errors come as responses, and are counted
                if method == "POST":
                    self._inference.recorder.note_unread(application.name, status_of(error))
                raise

        return authenticated

    def reword_error(self, request: web.Request, response: web.Response) -> None:
        """Give the body of an error the form that the client expects."""
        body = response.body if isinstance(response.body, bytes) else b""
        is_anthropic = _is_anthropic(request) or request.path.startswith("/v1/messages")
        form = anthropic_error if is_anthropic else openai_error
        response.body = form(response.status, body)

    async def openapi(self, _: web.Request, client: Client) -> web.Response:
        """``GET /v1/openapi.json``: the description of these routes."""
        client.require()
        return json_response(document.openai_document(self._routes))

    async def unknown(self, request: web.Request, _: Client) -> web.Response:
        """Answer requests for what this site does not have, in the form that clients show to people."""
        text = f"there is no {request.method} {request.path[:200]}; {_suggestion(request.path, self._routes)}"
        return web.Response(status=404, body=error_body(text, "unknown_url"), content_type=JSON)

    async def models(self, request: web.Request, client: Client) -> web.Response:
        """``GET /v1/models``: the models that the application may use through these routes."""
        request_id = read_request_id(request.headers)
        allowed: list[tuple[KnownModel, asyncio.Task[bool] | None]] = []
        view = self._state.view  # raises Busy while the site starts, which the group would wrap
        async with asyncio.TaskGroup() as asking:
            async for some in in_turns(view.all_versions()):
                for model in some:
                    if model.is_default and (model.kind.takes_text or model.kind.may_transcribe):
                        with suppress(ScopeLacking):
                            client.require(model.name)
                            asked = (
                                None
                                if model.kind.takes_text
                                else asking.create_task(self._is_listed(model, request_id))
                            )
                            allowed.append((model, asked))
        found = (_describe_model(request, client, model) for model, asked in allowed if asked is None or asked.result())
        start = b'"has_more":false' if _is_anthropic(request) else b'"object":"list"'
        return await json_list(in_turns(found), b'{%b,"data":' % start, b"}")

    async def _is_listed(self, model: KnownModel, request_id: str) -> bool:
        """Whether it is a language model, or code that transcribes; a site that has the code knows."""
        if not model.kind.may_transcribe:
            return model.kind.takes_text
        try:
            async with link_timeout(LIST_S):
                routing = RoutingRequest(model)
                return is_transcriber(await self._server_metadata.tensors(routing, request_id))
        except (AtollError, TimeoutError):  # no site can run it now
            return False

    async def model(self, request: web.Request, client: Client) -> web.Response:
        """``GET /v1/models/M``."""
        name, version = self._reference(client, request.match_info["model"])
        client.require(name)
        if self._state.view.versions(name):
            found = resolve(self._state.view, name, version or None)
            if await self._is_listed(found, read_request_id(request.headers)):
                return json_response(_describe_model(request, client, found))
        raise _no_model(self._state.view, name)

    async def embed(self, request: web.Request, client: Client) -> web.StreamResponse:
        """``POST /v1/embeddings``."""
        return await self._encode(request, client, EMBED)

    async def rerank(self, request: web.Request, client: Client) -> web.StreamResponse:
        """``POST /v1/rerank``."""
        return await self._encode(request, client, RERANK)

    async def _encode(self, request: web.Request, client: Client, task: str) -> web.StreamResponse:
        """Answer with the model's own JSON, which has the right form but for two fields."""
        async with self._read_body(request, client) as body:
            content = _read(body)
            for key in ("task", ONLY_FIRST):  # the gateway instructs the model with these
                if key in content:
                    raise UsageError(f"{key!r} is not supported", mend="leave it out")
            self._choose_language(request, client, content["model"])

            async def answer(
                content: dict[str, Any], request: web.Request, asked: InferenceRequest, outcome: RequestOutcome
            ) -> web.StreamResponse:
                is_binary = allow_binary(content, asked)  # such answers cannot be joined
                if task == EMBED and not is_binary and has_several_texts(content):
                    return await self._many_embeddings.answer(content, request, asked, outcome)
                model = content["model"]
                asked = with_content(request, asked, content, task=task)
                return await self._answer_at_end(asked, outcome, lambda text: list_response(text, model))

            return await self._respond_to_json(request, body, content, answer)

    async def transcribe(self, request: web.Request, client: Client) -> web.StreamResponse:
        """``POST /v1/audio/transcriptions`` and ``translations``: the code of a model gets the file."""
        async with self._read_body(request, client) as body:
            wanted = read_transcription(
                body, request.headers.get(CONTENT_TYPE, ""), is_translation=request.path.endswith("/translations")
            )
            self._choose(request, client, wanted.model)

            async def answer(
                request: web.Request, asked: InferenceRequest, outcome: RequestOutcome
            ) -> web.StreamResponse:
                signature = await self._server_metadata.tensors(asked.routing, asked.id)
                converted, json_bytes = form_request(wanted.fields(signature), signature)
                priority = priority_of(request.headers, None, b"")
                until = text_until(self._state, request.headers)
                asked = replace(asked, header=str(json_bytes), body=converted, priority=priority, text_until=until)
                found = await self._inference.last_answer(asked, outcome)
                outcome.answered(found)
                response = response_of(asked, found)
                if found.status == OK:
                    plain = plain_response(found.body, found.json_bytes, signature)
                    response.headers[CONTENT_TYPE], response.body = wanted.response(plain)
                return response

            return await self._respond(request, answer)

    async def translate(self, path: str, request: web.Request, client: Client) -> web.StreamResponse:
        """``POST /v1/responses``, ``POST /v1/messages``, and the paths below them that count tokens."""
        async with self._read_body(request, client) as body:
            content = _read(body)
            self._choose_language(request, client, content["model"])
            answer = partial(answer_translated, self._state, self._inference, self._memory, ROUTES[path])
            return await self._respond_to_json(request, body, content, answer)

    async def complete(self, request: web.Request, client: Client) -> web.StreamResponse:
        """``POST /v1/chat/completions`` and ``POST /v1/completions``."""
        async with self._read_body(request, client) as body:
            content = _read(body)
            is_chat = request.path.endswith("/chat/completions")
            if ("messages" in content) != is_chat:
                raise UsageError(
                    f"{request.path} takes {'messages' if is_chat else 'prompt'}",
                    mend="send messages to /v1/chat/completions, and a prompt to /v1/completions",
                )
            content["model"] = request.match_info.get("model", content["model"])
            self._choose_language(request, client, content["model"])
            return await self._respond_to_json(request, body, content, partial(self._answer, is_chat=is_chat))

    def _read_body(self, request: web.Request, client: Client) -> AbstractAsyncContextManager[bytes]:
        """Wait for memory until the request's deadline, because other prompts keep theirs until they are answered."""
        return self._bodies.body(request, client.application.name, deadline=read_deadline(self._state, request.headers))

    async def _respond(self, request: web.Request, answer: Responder) -> web.StreamResponse:
        """Return what ``answer`` makes of the request, with the default version, its stand-in or a fallback."""

        def respond(_: web.Request, asked: InferenceRequest, outcome: RequestOutcome) -> Awaitable[web.StreamResponse]:
            return self._endpoints.models.respond(asked, outcome, partial(answer, request))

        return await self._endpoints.recorded(request, respond)

    async def _respond_to_json(
        self, request: web.Request, body: bytes, content: dict[str, Any], answer: _JsonResponder
    ) -> web.StreamResponse:
        """As ``_respond``. ``answer`` empties ``content``, so the body is read again for each further attempt."""
        unused = [content]

        def attempt(_: web.Request, asked: InferenceRequest, outcome: RequestOutcome) -> Awaitable[web.StreamResponse]:
            given = unused.pop() if unused else _read(body)
            if asked.is_fallback:
                given["model"] = asked.model.name
            return answer(given, request, asked, outcome)

        return await self._respond(request, attempt)

    async def _answer(
        self,
        content: dict[str, Any],
        request: web.Request,
        asked: InferenceRequest,
        outcome: RequestOutcome,
        *,
        is_chat: bool,
    ) -> web.StreamResponse:
        if asked.idempotency_key is not None:
            raise takes_no_key(asked.model.name)
        wanted = content.get("response_format")
        if isinstance(wanted, dict) and isinstance(wanted.get("value"), dict):  # as InferenceClient sends a schema
            content["response_format"] = schema_format(wanted["value"])
        is_stream = content.get("stream") or False
        options = content.get("stream_options")
        form = TextResponse(
            f"{'chatcmpl' if is_chat else 'cmpl'}-{asked.id}",
            content["model"],
            int(wall_s()),
            is_chat,
            has_usage=isinstance(options, dict) and options.get("include_usage") is True,
        )
        if not asked.model.kind.passes_through:
            drop_unused(content)
            if not is_stream and has_several_prompts(content):
                return await answer_each(self._state, self._inference, content, form, request, asked, outcome)
        asked = with_content(request, asked, content, stream=is_stream)
        if not is_stream:
            return await self._answer_at_end(asked, outcome, lambda text: form.whole(content_of(text)))
        return await AnswerStream(request, asked, outcome, _events(form)).send(
            partial(self._inference.stream, asked, outcome), partial(response_of, asked), self._state.shutdown
        )

    async def _answer_at_end(
        self, asked: InferenceRequest, outcome: RequestOutcome, form: Callable[[str], bytes]
    ) -> web.Response:
        """Answer when the model has finished; ``form`` returns the body for what a model at a site has written."""
        last = await self._inference.last_answer(asked, outcome)
        outcome.answered(last)
        response = response_of(asked, last)
        if last.status == OK and not pass_binary(text := text_of(last), response):
            written = upstream_body(text)
            response.body = form(text) if written is None else written
        return response

    def _reference(self, client: Client, model: str) -> tuple[str, str]:
        """Return the model's name and version; the version may be empty.

        Applications may also use the name that the model has at its upstream, such as ``llama3.2:3b``. Only the
        client's own models count, so that the result says nothing about those of other applications.
        As at Ollama, ``NAME:latest`` means ``NAME``, unless a version is called so.
        """
        name, _, version = model.partition(":")
        view = self._state.view
        if any(version in ("", known.version) for known in view.versions(name)) and client.may_use(name):
            return name, version
        for known in view.upstream_models():
            if known.is_default and is_same_model(known.name_at_upstream, model) and client.may_use(known.name):
                return known.name, ""
        return (name, "") if model == name + LATEST else (name, version)

    def _choose(self, request: web.Request, client: Client, model: str) -> None:
        """Make it a request to the model's own path, if the application may use the model.

        Raises:
            NotFound: there is none of this name.
        """
        name, version = self._reference(client, model)
        client.require(name)
        if not self._state.view.versions(name):
            raise _no_model(self._state.view, name)
        request.match_info["model"] = name
        if version:
            request.match_info["version"] = version

    def _choose_language(self, request: web.Request, client: Client, model: str) -> None:
        """As ``_choose``, but only for a language model.

        Raises:
            NotFound: there is none of this name.
        """
        self._choose(request, client, model)
        name = request.match_info["model"]
        if not any(known.is_default and known.kind.takes_text for known in self._state.view.versions(name)):
            raise _no_model(self._state.view, name)


def _suggestion(path: str, routes: Iterable[Route]) -> str:
    """Return what to use instead of an unknown path, or of a known one with the wrong method."""
    if path.startswith("/v1/v1/messages"):
        return "Anthropic's clients need a base URL without /v1"
    for route, _ in documented(routes, is_openai=True):
        if path.rstrip("/").endswith(route.template):
            return f"use {route.method} {route.template}"
    if path.startswith(("/v1/responses/", "/v1/conversations")):
        return "sites store no responses, so send the whole conversation to POST /v1/responses"
    return "GET /v1/openapi.json lists all paths"


def _no_model(view: View, name: str) -> NotFound:
    mend = view.suggest_name(name) or "GET /v1/models lists them"
    if (versions := view.versions(name)) and not any(known.is_default for known in versions):
        mend = f"it is published, but not served; an admin changes that with `atoll model deploy {name}`"
    return NotFound(f"there is no language model {name!r:.80}", mend=mend)


def _events(form: TextResponse) -> Encoding:
    def event(answer: InferenceResponse) -> bytes:
        if answer.status != OK:
            return b"data: %b\n\n" % openai_error(answer.status, answer.body)
        text = text_of(answer)
        written = upstream_body(text)
        return form.event(content_of(text)) if written is None else written

    return Encoding(EVENTS, event)


def _read(body: bytes) -> dict[str, Any]:
    """Return the content of a request, which names a model."""
    check_json_size(body)
    try:
        content = read_json(body)
    except ValueError as error:
        raise UsageError("the request is not JSON", why=str(error)) from None
    check_json_nesting(content, body)
    if not isinstance(content, dict) or not isinstance(content.get("model"), str):
        raise UsageError("the request names no model", mend="GET /v1/models lists them")
    return content


def _is_anthropic(request: web.Request) -> bool:
    return VERSION_HEADER in request.headers


def _describe_model(request: web.Request, client: Client, model: KnownModel) -> dict[str, Any]:
    if _is_anthropic(request):
        named = {"id": model.name, "type": "model", "display_name": model.name}
        return {**named, "created_at": "1970-01-01T00:00:00Z"}
    described = {"id": model.name, "object": "model", "created": 0, "owned_by": "atoll"}
    return (
        {**described, "parent": model.base_name} if model.base_name and client.may_use(model.base_name) else described
    )
