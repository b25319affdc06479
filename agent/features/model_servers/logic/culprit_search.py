"""Finds the request that has crashed an engine, without running it again.

An engine runs many requests in one batch, and does not say which of them it could not handle. So they are ranked, and
the first few become suspects. When the engine is back, all but the prime suspect have a *trial*: each runs alone, up to
its first token. If none of them crashes the engine, the prime suspect is the culprit. It has no trial, because that
would be its second crash. If a trial does, that request is a culprit, and the prime suspect has a trial too.

Applications send requests in batches. So those that are like a culprit share its fate, and after a second culprit from
the same batch, all of the application's requests do.

The end of an engine that was killed, or that hangs, is nobody's fault, unless one of its requests was lost before.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final, TypeAlias

from agent.logic.serving.crash_quarantine import REMEMBERED_S, strip_delivery

SUSPECTS_MAX: Final = 8
"""Suspects wait for the restart, while the other requests may go to another site at once."""
TRAITS_MAX: Final = 4096
"""Applications use a few dozen. llama-server takes fields of any name."""

ORDINARY: Final = frozenset(
    {"", "model", "task", "user", "messages", "prompt", "input", "stream", "stream_options", "stop"}
    | {"max_tokens", "max_completion_tokens", "temperature", "top_p"}
)
"""Most requests have these fields, so they do not show that two are of one batch."""

Trait: TypeAlias = tuple[str, int]
"""A field of a request, and the order of magnitude of its value or its length."""


class Standing(Enum):
    """What is to happen to a request."""

    FREE = auto()
    LOST = auto()
    """The engine has ended while it had the request, and ``judge`` follows."""
    SUSPECT = auto()
    PRIME_SUSPECT = auto()
    CULPRIT = auto()


@dataclass(slots=True, eq=False)
class EngineRequest:
    """What the search knows of one request."""

    owner: bytes
    """Stands for its application."""
    content: Mapping[str, Any]
    traits: frozenset[Trait]
    arrived_at: float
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

    @property
    def is_suspect(self) -> bool:
        """Whether it must stay at this engine."""
        return self.standing in (Standing.SUSPECT, Standing.PRIME_SUSPECT)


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
        self._present: set[EngineRequest] = set()
        self._judged_start = 0
        self._trials: list[EngineRequest] = []
        """In their order."""
        self._prime: EngineRequest | None = None
        """It stays that if its client leaves."""
        self._latest_culprit: EngineRequest | None = None
        self._crashed_at = 0.0
        self._convicted_at: dict[bytes, float] = {}
        """The crash of each application's latest culprit."""

    def add(self, request: EngineRequest) -> None:
        """Note a request that has come. ``forget`` must follow."""
        self._present.add(request)

    def forget(self, request: EngineRequest) -> None:
        """Learn from a request that is over."""
        self._present.discard(request)
        if request.is_answered and len(self._harmless) < TRAITS_MAX:
            self._harmless |= request.traits
        if request in self._trials:  # most clients do not wait for a restart
            self.note_passed(request)

    def note_lost(self, request: EngineRequest) -> None:
        """Note that the engine has ended while it had the request."""
        request.losses += 1
        request.lost_start = request.start
        if request.start > self._judged_start:
            request.standing = Standing.LOST

    def judge(self, start: int, crashed_at: float | None) -> None:
        """Decide on the lost requests of a start. ``crashed_at``: None if the engine was killed or has hung."""
        self._judged_start, self._latest_culprit = start, None
        lost = [request for request in self._present if request.standing is Standing.LOST]
        for request in lost:
            request.standing = Standing.FREE
        if crashed_at is None:
            possible = [request for request in lost if request.losses > 1]
        else:
            possible = [request for request in lost if request.sent_at <= crashed_at]
        if not possible:
            return
        self._crashed_at = max(request.sent_at for request in possible)
        self._convicted_at = {
            owner: at for owner, at in self._convicted_at.items() if at > self._crashed_at - REMEMBERED_S
        }
        *others, first = sorted(possible, key=self._rank)
        if self._trials:
            self._fail_trial(first)
        else:
            self._name_suspects(first, others)

    def note_restart(self) -> None:
        """Convict the rest of a culprit's batch, which has come while the engine started."""
        culprit, self._latest_culprit = self._latest_culprit, None
        for request in self._list_alike(culprit) if culprit else ():
            request.standing = Standing.CULPRIT
        self._trials = [request for request in self._trials if request.standing is Standing.SUSPECT]

    def may_run(self, request: EngineRequest) -> bool:
        """Whether the engine may get the request now. While there are suspects, it gets only the next trial."""
        return not self._trials or request is self._trials[0]

    def note_passed(self, request: EngineRequest) -> None:
        """Note that the engine has survived a suspect's trial."""
        request.standing = Standing.FREE
        self._trials.remove(request)
        self._end_trials()

    def _rank(self, request: EngineRequest) -> tuple[bool, bool, int, int, float]:
        """Most crashes come from an unusual parameter, in the step in which the engine takes the request up."""
        unusual = len(request.traits - self._harmless)
        return not request.has_begun, request.owner in self._convicted_at, unusual, request.losses, request.sent_at

    def _name_suspects(self, prime: EngineRequest, others: list[EngineRequest]) -> None:
        alike = self._list_alike(prime)
        # A request with tokens has passed what a trial would test.
        self._trials = [request for request in others if request not in alike and not request.has_begun]
        del self._trials[: 1 - SUSPECTS_MAX]
        self._prime = prime
        for request in self._trials:
            request.standing = Standing.SUSPECT
        for request in alike:
            request.standing = Standing.PRIME_SUSPECT
        self._end_trials()

    def _fail_trial(self, culprit: EngineRequest) -> None:
        self._prime = None
        self._convict(culprit)
        unproven = [request for request in self._present if request.standing is Standing.PRIME_SUSPECT]
        for request in unproven:
            request.standing = Standing.SUSPECT
        self._trials = [request for request in (*self._trials, *unproven) if request.standing is Standing.SUSPECT]

    def _end_trials(self) -> None:
        if not self._trials and self._prime is not None:
            self._convict(self._prime)
            self._prime = None
            for request in self._present:
                if request.standing is Standing.PRIME_SUSPECT:  # an answer has since shown its parameter to be harmless
                    request.standing = Standing.FREE

    def _convict(self, culprit: EngineRequest) -> None:
        is_second_of_batch = culprit.arrived_at <= self._convicted_at.get(culprit.owner, -math.inf)
        self._convicted_at[culprit.owner] = self._crashed_at
        self._latest_culprit = culprit
        own = [request for request in self._present if request.owner == culprit.owner]
        for request in own if is_second_of_batch else self._list_alike(culprit):
            request.standing = Standing.CULPRIT

    def _list_alike(self, model: EngineRequest) -> set[EngineRequest]:
        """Return its application's requests that are the same, or that have all its unusual parameters."""
        unusual = {trait for trait in model.traits - self._harmless if trait[0] not in ORDINARY}
        content = strip_delivery(model.content)
        return {
            request
            for request in self._present
            if request.owner == model.owner
            and ((unusual and unusual <= request.traits) or strip_delivery(request.content) == content)
        }
