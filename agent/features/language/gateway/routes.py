"""The table of the routes for OpenAI's and Anthropic's APIs.

Every gateway imports it, so the handlers are loaded only by the first request to one of these routes.
"""

from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING, Literal

from aiohttp import web

from agent.features.language.gateway.openai import document
from agent.gateway.requests.authorization import READ_MODEL, READ_SITE, RUN_MODEL, Scope
from agent.gateway.rest.gateway_parts import Gateway
from agent.gateway.rest.open_inference_http import errors_as_json
from agent.gateway.rest.openapi import Schema
from agent.gateway.rest.routes import Route, Undocumented
from agent.logic.serving.error_responses import OK

if TYPE_CHECKING:
    from agent.features.language.gateway.openai.api import Handler, OpenAiApi

_ANY_TOKEN = Scope()


def openai_routes(gateway: Gateway) -> list[Route]:
    """Return the routes below ``/v1``, and the other paths at which clients expect some of them."""
    routes = _Routes(gateway)
    get = partial(routes.make, "GET")
    post = partial(routes.make, "POST")

    def translated(path: str, entry: Schema) -> Route:
        return post(f"/v1{path}", lambda api: partial(api.translate, path), RUN_MODEL, entry)

    return [
        get("/v1/openapi.json", lambda api: api.openapi, READ_SITE, document.DOCUMENT),
        get("/v1/models", lambda api: api.models, READ_MODEL, document.MODELS),
        get("/v1/models/{model:.+}", lambda api: api.model, READ_MODEL, document.MODEL),
        post("/v1/chat/completions", lambda api: api.complete, RUN_MODEL, document.CHAT),
        post("/v1/completions", lambda api: api.complete, RUN_MODEL, document.COMPLETIONS),
        translated("/responses", document.RESPONSES),
        translated("/responses/input_tokens", document.INPUT_TOKENS),
        translated("/messages", document.MESSAGES),
        translated("/messages/count_tokens", document.COUNT_TOKENS),
        post("/v1/embeddings", lambda api: api.embed, RUN_MODEL, document.EMBEDDINGS),
        post("/v1/rerank", lambda api: api.rerank, RUN_MODEL, document.RERANK),
        post("/v2/rerank", lambda api: api.rerank, RUN_MODEL, document.RERANK),  # Cohere's clients
        # Hugging Face's client uses the next two.
        post("/v2/models/{model}/ask/v1/chat/completions", lambda api: api.complete, RUN_MODEL, document.CHAT),
        post(
            "/v2/models/{model}/versions/{version}/ask/v1/chat/completions",
            lambda api: api.complete,
            RUN_MODEL,
            document.CHAT,
        ),
        post("/v1/audio/transcriptions", lambda api: api.transcribe, RUN_MODEL, document.TRANSCRIPTIONS),
        post("/v1/audio/translations", lambda api: api.transcribe, RUN_MODEL, document.TRANSLATIONS),
        routes.make(
            "*", "/v1/{path:.*}", lambda api: api.unknown, _ANY_TOKEN, Undocumented("it only explains a wrong path")
        ),
    ]


class _Routes:
    """Makes routes that share one ``OpenAiApi``."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway

    @cached_property
    def _api(self) -> "OpenAiApi":
        from agent.features.language.gateway.openai.api import OpenAiApi  # noqa: PLC0415 - see the module's docstring

        return OpenAiApi(self._gateway)

    def make(
        self,
        method: Literal["GET", "POST", "*"],
        path: str,
        handler_of: Callable[["OpenAiApi"], "Handler"],
        scope: Scope,
        entry: Schema | Undocumented,
    ) -> Route:
        """Return a route that reads tokens and writes errors as the clients of these APIs expect."""
        guarded = None

        async def answered(request: web.Request) -> web.StreamResponse:
            nonlocal guarded
            if guarded is None:
                guarded = self._api.guard(method, handler_of(self._api), scope)
            response = await errors_as_json(request, guarded)
            if isinstance(response, web.Response) and response.status != OK:
                self._api.reword_error(request, response)
            return response

        return Route(method, path, answered, scope, entry, checks_own_scope=True, is_openai=True)
