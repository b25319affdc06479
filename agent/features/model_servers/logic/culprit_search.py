"""Finds the request that has crashed an engine, without running it again.

An engine runs many requests in one batch, and does not say which of them it could not handle. So they are ranked, and
the first few become suspects. When the engine is back, all but the prime suspect have a *trial*: each runs alone, up to
its first token. If they all pass, the prime suspect is the culprit. It has no trial, because that would be its second
crash. If a trial crashes the engine, the ranking was wrong, and that request is the culprit.

The end of an engine that was killed, or that hangs, is nobody's fault, unless one of its requests was lost before.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, TypeAlias

SUSPECTS_MAX: Final = 8
"""Suspects wait for the restart, while the other requests may go to another site at once."""
TRAITS_MAX: Final = 4096
"""Applications use a few dozen. llama-server takes fields of any name."""

Trait: TypeAlias = tuple[str, int]
"""A field of a request, and the order of magnitude of its value or its length."""


class Standing(Enum):
    """What is to happen to a request."""

    FREE = auto()
    LOST = auto()
    """The engine has ended while it had the request, and ``judge`` follows."""
    SUSPECT = auto()
    CULPRIT = auto()


@dataclass(slots=True, eq=False)
class EngineRequest:
    """What the search knows of one request."""

    traits: frozenset[Trait]
    start: int = 0
    """Which start of the engine has had it last."""
    lost_start: int = 0
    """Which start has lost it last."""
    sent_at: float = 0.0
    has_begun: bool = False
    """Its client has got tokens, so it cannot be repeated."""
    is_answered: bool = False
    losses: int = 0
    standing: Standing = Standing.FREE


def list_traits(content: Mapping[str, Any], body_bytes: int) -> frozenset[Trait]:
    """Return what is likely to be the same in requests that take the same way through an engine."""
    return frozenset((name, _magnitude(value)) for name, value in (*content.items(), ("", body_bytes)))


def _magnitude(value: object) -> int:
    size = len(value) if isinstance(value, str | list | dict) else value if isinstance(value, int | float) else 0
    return 2 * math.frexp(size)[1] + (size < 0)


class CulpritSearch:
    """The search at one engine, across its restarts."""

    def __init__(self) -> None:
        self._harmless: set[Trait] = set()
        """The traits of the requests that were answered."""
        self._lost: list[EngineRequest] = []
        self._judged_start = 0
        self._suspects: list[EngineRequest] = []
        """In the order of their trials."""
        self._has_all_suspects = True

    def note_lost(self, request: EngineRequest) -> None:
        """Note that the engine has ended while it had the request."""
        request.losses += 1
        request.lost_start = request.start
        if request.start > self._judged_start:
            request.standing = Standing.LOST
            self._lost.append(request)

    def judge(self, start: int, crashed_at: float | None) -> None:
        """Decide on the lost requests of a start. ``crashed_at``: None if the engine was killed or has hung."""
        lost, self._lost, self._judged_start = self._lost, [], start
        if not lost:
            return
        for request in (*lost, *self._suspects):
            request.standing = Standing.FREE
        if crashed_at is None:
            possible = [request for request in lost if request.losses > 1]
        else:
            possible = [request for request in lost if request.sent_at <= crashed_at]
        ranked = sorted(possible, key=self._rank)[-SUSPECTS_MAX:]
        # A request with tokens has passed what a trial would test.
        self._suspects = [request for request in ranked if not request.has_begun or request is ranked[-1]]
        self._has_all_suspects = True
        for request in self._suspects:
            request.standing = Standing.SUSPECT
        self._name_culprit()

    def may_run(self, request: EngineRequest) -> bool:
        """Whether the engine may get the request now. While there are suspects, it gets only the next trial."""
        return not self._suspects or request is self._suspects[0]

    def note_passed(self, request: EngineRequest) -> None:
        """Note that the engine has survived a suspect's trial."""
        request.standing = Standing.FREE
        self._suspects.remove(request)
        self._name_culprit()

    def forget(self, request: EngineRequest) -> None:
        """Learn from a request that is over. If it was a suspect, no other can be convicted by elimination."""
        if request.is_answered and len(self._harmless) < TRAITS_MAX:
            self._harmless |= request.traits
        if request in self._lost:
            self._lost.remove(request)
        if request in self._suspects:
            self._suspects.remove(request)
            self._has_all_suspects = False

    def _rank(self, request: EngineRequest) -> tuple[int, bool, int, float]:
        """Most crashes come from an unusual parameter, in the step in which the engine takes the request up."""
        return request.losses, not request.has_begun, len(request.traits - self._harmless), request.sent_at

    def _name_culprit(self) -> None:
        if len(self._suspects) == 1 and self._has_all_suspects:
            self._suspects.pop().standing = Standing.CULPRIT
