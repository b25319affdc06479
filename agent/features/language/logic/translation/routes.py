"""The routes that are translated, and how a request reaches an upstream that supports the route itself.

The request travels as a chat completion, with the client's original request in ``task``. Every release drops ``task``
before it asks its upstream, so a release that does not know these routes answers with the chat completion.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

import orjson

from agent.features.language.logic.text_request import COUNT_ONLY
from agent.features.language.logic.translation.answer_blocks import AnswerBlocks
from agent.features.language.logic.translation.chat_request import Json, without_nulls
from agent.features.language.logic.translation.messages_answer import MessagesAnswer
from agent.features.language.logic.translation.messages_request import chat_of_message_request
from agent.features.language.logic.translation.responses_answer import ResponsesAnswer
from agent.features.language.logic.translation.responses_request import chat_of_response_request, check_stateless
from agent.foundation.errors import UsageError

NATIVE: Final = "is_native"
"""Key beside ``written`` in an answer that the upstream has written in the client's API."""
COUNT, NAME_STOP = "count", "name stop"
"""Values of a chat completion's ``task``: only count the prompt's tokens, or name the stop sequence in the answer."""


@dataclass(frozen=True, slots=True)
class Route:
    """One row of ``ROUTES``."""

    path: str
    """Below ``/v1``."""
    chat: Callable[[Mapping[str, Any]], Json]
    answer: Callable[[Mapping[str, Any], str, int], AnswerBlocks]
    stores: bool = False
    """Whether servers keep requests and answers unless they are told not to."""
    defaults: Mapping[str, Any] | None = None
    """Default parameters for a model that sites run. An upstream might refuse their translation."""
    count: Mapping[str, Any] | None = None
    """The other fields of the answer, if it is only the number of the prompt's tokens."""
    names_stop: bool = False
    """Whether the answer says which stop sequence has ended it."""

    def with_defaults(self, content: Mapping[str, Any]) -> Json:
        """Return the request for a model that sites run."""
        return {**(self.defaults or {}), **without_nulls(content)}

    def task(self, chat: Mapping[str, Any]) -> str:
        """Return what the worker of a model server has to know of this route to answer its chat completion."""
        if self.count is not None:
            return COUNT
        return NAME_STOP if self.names_stop and "stop" in chat else ""

    def original(self, content: Mapping[str, Any]) -> Json:
        """Return the request for an upstream that has this route.

        Raises:
            UsageError: it needs stored state.
        """
        if not self.stores:
            return dict(content)
        check_stateless(content)
        return {**content, "store": False} if self.count is None else dict(content)


_RESPONSES: Final = Route("/responses", chat_of_response_request, ResponsesAnswer, stores=True)
_MESSAGES: Final = Route(
    "/messages", chat_of_message_request, MessagesAnswer, defaults={"thinking": {"type": "disabled"}}, names_stop=True
)
ROUTES: Final = {
    route.path: route
    for route in (
        _RESPONSES,
        replace(_RESPONSES, path="/responses/input_tokens", count={"object": "response.input_tokens"}),
        _MESSAGES,
        replace(_MESSAGES, path="/messages/count_tokens", count={}),
    )
}


def site_request(route: Route, content: Mapping[str, Any]) -> Json:
    """Return the request for a model that sites run.

    Raises:
        UsageError: the text names what is not supported.
    """
    chat = route.chat(route.with_defaults(route.original(content)))
    return chat if route.count is None else {**chat, **COUNT_ONLY}


def server_request(route: Route, content: Mapping[str, Any], *, is_stream: bool) -> Json:
    """Return the chat completion for a model server; raises as ``site_request``."""
    chat = route.chat(route.original(content))
    if route.count is not None:
        chat["max_tokens"] = 1
    if task := route.task(chat):
        chat["task"] = task
    if is_stream:
        chat["stream_options"] = {"include_usage": True}
    return chat


def upstream_request(route: Route, content: Mapping[str, Any], bytes_max: int, *, is_stream: bool) -> Json:
    """Return the request for a model at an upstream.

    It holds both the chat completion and the original request, if both exist and together fit into ``bytes_max``.

    Raises:
        UsageError: it needs stored state.
    """
    task = {"path": route.path, "request": route.original(content)}
    try:
        chat = server_request(route, content, is_stream=is_stream)
    except UsageError as error:  # the upstream may know more
        return {"messages": None, "task": {**task, "refusal": str(error)}}
    if "response_format" in chat:  # llama.cpp's server has both routes, and silently ignores the schema there
        return chat
    both = {**chat, "task": task}
    text = orjson.dumps(both)
    escaped = len(text) + text.count(b'"') + text.count(b"\\")  # it travels as a string
    return both if escaped <= bytes_max else chat


def read_original(task: Any) -> tuple[str, Json, str] | None:
    """Return the path and the request in the client's API, and why the request has no translation.

    Return None if ``task`` holds something else.

    Raises:
        UsageError: it needs stored state. Clients can write ``task`` themselves, with ``ask``.
    """
    match task:
        case {"path": str(path), "request": dict(request)} if path in ROUTES:
            return path, ROUTES[path].original(request), str(task.get("refusal", ""))
        case _:
            return None
