"""Finds the request that has crashed an engine, without running it again.

An engine runs many requests in one batch, and does not say which of them it could not handle. Most crashes come from an
unusual parameter, or in the step in which the engine takes a request up, so such requests are the first suspects. When
the engine is back, all but the prime suspect have a *trial*: each runs alone, also if its client has left. If none of
them crashes the engine, the prime suspect is the culprit. It has no trial, because that would be its second crash. If a
trial does, that request is a culprit, and the prime suspect has a trial too.

The end of an engine that was killed, or that hangs, is nobody's fault, unless one of its requests was lost before.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from functools import cached_property
from typing import Any, Final, TypeAlias

from agent.foundation.errors import UsageError
from agent.logic.serving.crash_quarantine import CrashQuarantine, take_fingerprint

SUSPECTS_MAX: Final = 8
"""Suspects wait for the restart, while the other requests may go to another site at once."""
TRAITS_MAX: Final = 4096
"""Applications use a few dozen. llama-server takes fields of any name."""
ORDINARY: Final = frozenset(
    {"model", "task", "user", "messages", "prompt", "input", "stream", "stream_options", "stop"}
    | {"max_tokens", "max_completion_tokens", "temperature", "top_p"}
)
"""Most requests have these fields, so they point to nobody."""

Trait: TypeAlias = tuple[str, int]
"""A field of a request, and the order of magnitude of its value or its length."""


class Standing(Enum):
    """Where a request is in the search."""

    FREE = auto()
    LOST = auto()
    """The engine has ended while it had the request, and ``judge`` follows."""
    SUSPECT = auto()


@dataclass(eq=False)
class EngineRequest:
    """What the search knows of one request."""

    owner: bytes
    """The cache salt of its application."""
    key: bytes
    """Of its model or adapter."""
    content: Mapping[str, Any]
    start: int = 0
    """Which start of the engine has had it last."""
    lost_start: int = 0
    """Which start has lost it last."""
    sent_at: float = 0.0
    has_begun: bool = False
    """Its client has got tokens, so it cannot be repeated."""
    losses: int = 0
    standing: Standing = Standing.FREE

    @property
    def traits(self) -> set[Trait]:
        """What is likely to be the same in requests that take the same way through an engine."""
        return {(name, _magnitude(value)) for name, value in self.content.items() if name not in ORDINARY}

    @cached_property
    def fingerprint(self) -> bytes:
        """Most requests never need it."""
        return take_fingerprint(self.content)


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
        self._lost_before: set[bytes] = set()
        """The fingerprints of the latest end's requests. It is the client that repeats a broken stream."""
        self.trials: list[EngineRequest] = []
        """In their order. Meanwhile the engine gets no other request."""
        self._prime: EngineRequest | None = None
        self._untried: list[EngineRequest] = []
        """The suspects that are as likely as the prime one to crash the engine again."""
        self._quarantine = CrashQuarantine()

    def check(self, request: EngineRequest, now: float) -> None:
        """As ``CrashQuarantine.check``."""
        self._quarantine.check(request.owner.hex(), b"", lambda: request.fingerprint, now)

    def note_harmless(self, request: EngineRequest) -> None:
        """Learn from a request that the engine has answered."""
        if len(self._harmless) < TRAITS_MAX:
            self._harmless |= request.traits

    def note_lost(self, request: EngineRequest) -> None:
        """Note that the engine has ended while it had the request."""
        request.losses += 1
        request.lost_start = request.start
        if request.start > self._judged_start:
            request.standing = Standing.LOST
            self._lost.append(request)

    def judge(self, start: int, crashed_at: float | None, now: float) -> None:
        """Decide on the lost requests of a start. ``crashed_at``: None if the engine was killed or has hung."""
        lost, self._lost, self._judged_start = self._lost, [], start
        for request in lost:
            request.standing = Standing.SUSPECT if request in self.trials else Standing.FREE
        if crashed_at is None:
            possible = [request for request in lost if request.losses > 1]
        else:
            possible = [request for request in lost if request.sent_at <= crashed_at]
        if self.trials and possible:  # only a trial has run
            self._fail_trial(now)
        elif possible:
            self._name_suspects(possible, now)
        self._lost_before = {request.fingerprint for request in lost}

    def note_passed(self, now: float) -> None:
        """Note that the engine has survived the first of ``trials``."""
        self.trials.pop(0).standing = Standing.FREE
        self._end_trials(now)

    def _name_suspects(self, possible: list[EngineRequest], now: float) -> None:
        # Engines take requests up in their order, so one with tokens shows that all earlier ones are past that step.
        taken_up_at = max((request.sent_at for request in possible if request.has_begun), default=-math.inf)

        def list_signs(request: EngineRequest) -> tuple[bool, int, bool, bool]:
            has_record = self._has_record(request, now)
            unusual = len(request.traits - self._harmless)
            return has_record, unusual, request.sent_at > taken_up_at, request.fingerprint in self._lost_before

        suspects = sorted(possible, key=lambda request: (list_signs(request), request.sent_at))[-SUSPECTS_MAX:]
        for request in suspects:
            request.standing = Standing.SUSPECT
        *others, prime = suspects
        has_record, unusual, *_ = list_signs(prime)
        if has_record and not unusual and len(possible) > len(suspects):
            # One wrong verdict must not lead to the next, and so to the pause of an innocent application.
            self.trials = suspects
            return
        self._prime = prime
        self._untried = [request for request in others if self._is_like(request, prime, now)]
        self.trials = [request for request in others if request not in self._untried]
        self._end_trials(now)

    def _is_like(self, request: EngineRequest, prime: EngineRequest, now: float) -> bool:
        is_repeater = request.owner == prime.owner and self._has_record(request, now)
        return is_repeater or request.fingerprint == prime.fingerprint

    def _has_record(self, request: EngineRequest, now: float) -> bool:
        return self._quarantine.has_record(request.owner.hex(), b"", now)

    def _fail_trial(self, now: float) -> None:
        culprit = self.trials.pop(0)
        if self._has_record(culprit, now):  # the rest of its batch would crash the engine too
            self._quarantine.pause(culprit.owner.hex(), b"", now)
        self._convict(culprit, now)
        if self._prime is not None:
            self.trials += [self._prime, *self._untried]
            self._prime = None
        for request in [request for request in self.trials if self._is_refused(request, now)]:
            request.standing = Standing.FREE
            self.trials.remove(request)

    def _end_trials(self, now: float) -> None:
        if not self.trials and self._prime is not None:
            self._convict(self._prime, now)
            self._prime = None
            for request in self._untried:
                request.standing = Standing.FREE

    def _convict(self, culprit: EngineRequest, now: float) -> None:
        culprit.standing = Standing.FREE  # ``check`` refuses it
        self._quarantine.note(culprit.owner.hex(), b"", culprit.fingerprint, now)

    def _is_refused(self, request: EngineRequest, now: float) -> bool:
        try:
            self.check(request, now)
        except UsageError:
            return True
        return False
