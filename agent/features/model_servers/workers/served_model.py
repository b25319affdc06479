"""What ``ServerRequests`` needs to know of a model, and of an engine that the site itself runs."""

import re
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Final, Protocol

from agent.features.model_servers.drivers.model_server_client import Software
from agent.features.model_servers.logic.culprit_search import EngineRequest
from agent.features.model_servers.workers.answer_writing import AnswerWriter
from agent.foundation.errors import Unreachable
from agent.logic.serving.request import InferRequest
from agent.logic.serving.shared_memory_doorbell import RunStats
from agent.workers.runtime.request_state import Work

_MODEL_FIELD: Final = re.compile(rb'"model": ?"[^"]*"')
"""Cannot match within a text, where quotes are escaped."""


@dataclass(frozen=True, slots=True)
class ServedModel:
    """The model that a request is for."""

    name_at_server: str
    writer: AnswerWriter
    salt: bytes = b""
    """Added to the tenant's salt, so that the prompts of an adapter are cached apart from all others."""
    shown_name: str = ""
    """The name that answers get instead of the server's; empty: they keep it."""

    def show_name(self, answer: bytes) -> bytes:
        """Return the server's JSON or events, with ``shown_name``."""
        return _MODEL_FIELD.sub(b'"model":"%b"' % self.shown_name.encode(), answer) if self.shown_name else answer


@dataclass(frozen=True, slots=True)
class Admission:
    """A request's use of the engine."""

    model: ServedModel
    start: int
    """Which start of the engine has it."""


class RequestLostByEngine(Exception):
    """The engine has ended while it had the request."""

    def __init__(self, error: Unreachable) -> None:
        self.error = error


class ManagedServer(Protocol):
    """An engine that this worker has started."""

    software: Software

    def admit(
        self, work: Work, request: InferRequest, content: dict[str, Any], followed: EngineRequest
    ) -> AbstractContextManager[Admission]:
        """Wait until the engine can take a request, and spell ``content`` for it.

        Raises:
            RequestLostByEngine: ``await_verdict`` must follow.
        """
        ...

    def await_verdict(self, work: Work, request: InferRequest, followed: EngineRequest) -> None:
        """Wait until the end of the engine is judged; raises as ``CrashQuarantine.check``."""
        ...

    def note_harmless(self, followed: EngineRequest) -> None:
        """Note that the engine has answered a request without an error."""
        ...

    def count_prompt(self, content: dict[str, Any]) -> int:
        """As ``Engine.count_prompt``."""
        ...

    def shorten_answer(self, content: dict[str, Any]) -> bool:
        """As ``Engine.shorten_answer``."""
        ...

    def note_answered(self, work: Work, ran: RunStats) -> None:
        """Note that the engine is done with a request, just before the last piece of its answer is sent."""
        ...

    def note_hang(self, start: int) -> None:
        """Note that the engine has written no token for any request within their limits."""
        ...

    def has_lost(self, start: int) -> bool:
        """Whether this start of the engine is over, or about to be, so that its errors are not the request's fault."""
        ...
