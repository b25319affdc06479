"""Fair queue: applications share by weight, and each one's own requests by priority.

While an application has waiting requests, it gets at least its weighted share of the work, whatever others
send. Within that share each priority gets at least its own part. So marking every request as urgent gains
nothing and costs other applications nothing, and even the lowest priority is never starved.

This is start-time fair queueing in two levels (Goyal, Vin and Cheng 1996, "Start-time Fair Queueing", sections
2 and 3). Each flow has a tag in microseconds of work per unit of weight. The smallest tag is served: its start
moves the virtual time ``now``, and the tag grows by cost / weight. A flow that was idle restarts at ``now``, so
idle time is not saved up; when all are idle, ``now`` moves to the last tag, so no debts remain. Two flows that
both wait never differ by more than one largest request of each (theorem 1).

The true cost of a request is known only after it ran. It is charged with the model's typical run time and
corrected afterwards (``settle``).
"""

import re
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from enum import IntEnum
from operator import attrgetter
from typing import Generic, TypeVar

from agent.foundation.errors import UsageError
from agent.foundation.read_only_dataclass import read_only

APPLICATIONS_MAX = 64
"""Beyond this many applications, idle ones are forgotten, and further names without a token have one share together."""
WEIGHT_MAX = 1000
DEFAULT_WEIGHT = 1
"""Weight of an application that the settings do not name."""

NO_SALT = bytes(16)
"""The cache salt of clients with neither token nor name."""

APPLICATION_CHARS_MAX = 64
APPLICATION_PATTERN = rf"[A-Za-z0-9._-]{{1,{APPLICATION_CHARS_MAX}}}"

_TAG = attrgetter("tag")
"""Quicker than a generator, for every request."""
Item = TypeVar("Item")
_NAME = re.compile(APPLICATION_PATTERN)
_SHARE = re.compile(rf"((?:site )?{APPLICATION_PATTERN})=([1-9][0-9]{{0,3}})")
RESERVED_PART = 8
"""A single flow must leave one in this many places free, so that no flow holds all of them."""


class Priority(IntEnum):
    """Priority of a request within its application; numbered as in Triton.

    Source: triton-inference-server/server ``docs/protocol/extension_schedule_policy.md``: 1 is the
    highest, 0 asks for the default.
    """

    HIGH = 1
    NORMAL = 2
    LOW = 3


PRIORITY_WEIGHTS = (0, 16, 4, 1)
"""Weights by priority: 76, 19 and 5 % of the application's work if all three wait. An urgent request waits for
at most one normal one. (Lists indexed by priority have an unused index 0: a dict with ``Enum`` keys would hash
them in Python for each request.)"""
_WORDS = {
    "": Priority.NORMAL,
    "0": Priority.NORMAL,
    **{str(int(priority)): priority for priority in Priority},
    **{priority.name.lower(): priority for priority in Priority},
}


def read_priority(given: object) -> Priority:
    """Parse a priority given as a number or a word.

    0, the empty text and, as in Triton, a number above the last priority mean normal.

    Raises:
        UsageError: not a priority.
    """
    is_plain = isinstance(given, str | int) and not isinstance(given, bool)
    text = str(given).lower() if is_plain else "?"
    found = _WORDS.get(text)
    if found is None and text.isascii() and text.isdigit() and text[0] != "0":
        return Priority.NORMAL
    if found is None:
        raise UsageError(
            f"priority {given!r:.40} is unknown",
            why="it may be 1 (high), 2 or 0 (normal), 3 (low); a higher number means normal",
        )
    return found


def is_application_name(text: str) -> bool:
    """Whether the text is a valid application name."""
    return _NAME.fullmatch(text) is not None


def read_share(text: str) -> tuple[str, int]:
    """Parse ``NAME=WEIGHT``, an application's share; ``site NAME`` stands for another site.

    Raises:
        UsageError: another form, or the weight exceeds ``WEIGHT_MAX``.
    """
    found = _SHARE.fullmatch(text)
    if found is None or int(found[2]) > WEIGHT_MAX:
        raise UsageError(
            f"{text[:100]!r} is not a share",
            why=f"it must be NAME=WEIGHT or 'site NAME=WEIGHT', the weight from 1 to {WEIGHT_MAX},"
            " for example camera=4",
        )
    return found[1], int(found[2])


@read_only
class QueueTurn:
    """The properties of a request that decide its place in the queue."""

    application: int
    """Number of the application's queue, of 64 bits; the same for all models of a site."""
    weight: int
    """Weight of the application: 1 to ``WEIGHT_MAX``."""
    priority: Priority
    cost_us: int
    """Typical run time of the model, microseconds."""
    cache_salt: bytes = NO_SALT
    """Only requests with the same salt may reuse each other's prompts."""
    is_shared: bool = False
    """Whether the site has other applications, for which places must stay free. Workers are not told."""


@dataclass(slots=True)
class _Line(Generic[Item]):
    """Requests of one application and one priority, in order of arrival."""

    tag: float = 0.0
    waiting: deque[tuple[QueueTurn, Item]] = field(default_factory=deque)


@dataclass(slots=True)
class _Application(Generic[Item]):
    tag: float = 0.0
    now: float = 0.0
    """Virtual time among its lines."""
    lines: list[_Line[Item]] = field(default_factory=lambda: [_Line() for _ in PRIORITY_WEIGHTS])
    """By priority."""
    waiting: int = 0


class FairQueue(Generic[Item]):
    """Waiting requests; the caller limits their number."""

    def __init__(self) -> None:
        self._now = 0.0
        self._applications: dict[int, _Application[Item]] = {}
        self._waiting = 0

    def __len__(self) -> int:
        """Number of waiting requests."""
        return self._waiting

    def __iter__(self) -> Iterator[Item]:
        """Iterate over waiting requests: applications by tag, each one's lines by priority."""
        for application in sorted(self._applications.values(), key=_TAG):
            for line in application.lines:
                for _, item in line.waiting:
                    yield item

    def push(self, turn: QueueTurn, item: Item) -> None:
        """Add a waiting request."""
        application, line = self._places(turn)
        if not application.waiting:
            application.tag = max(application.tag, self._now)
        if not line.waiting:
            line.tag = max(line.tag, application.now)
        line.waiting.append((turn, item))
        application.waiting += 1
        self._waiting += 1

    def pop(self, may: Callable[[int, Priority], bool] | None = None) -> tuple[QueueTurn, Item] | None:
        """Take the next request and charge its typical cost; None if there is none that ``may`` run.

        ``may(application, priority)``: whether such requests may run now.
        """
        best: tuple[int, _Application[Item]] | None = None
        for number, application in self._applications.items():
            if (
                application.waiting
                and (best is None or application.tag < best[1].tag)
                and (may is None or _first(number, application, may))
            ):
                best = (number, application)
        if best is None:
            return None
        number, application = best
        line = _first(number, application, may)
        assert line is not None
        turn, item = line.waiting.popleft()
        self._charge_next(turn, application, line)
        return turn, item

    def charge_unqueued(self, turn: QueueTurn) -> None:
        """Charge a request that runs at once, without having been in the queue."""
        application, line = self._places(turn)
        self._now = application.tag = max(application.tag, self._now)
        application.now = line.tag = max(line.tag, application.now)
        _charge(application, line, turn, turn.cost_us)

    def remove(self, turn: QueueTurn, item: Item) -> bool:
        """Remove a request without a charge; False if it was not there."""
        application, line = self._places(turn)
        return self._remove(application, line, item)

    def _remove(self, application: _Application[Item], line: _Line[Item], item: Item) -> bool:
        for place, (_, other) in enumerate(line.waiting):
            if other is item:
                del line.waiting[place]
                self._left(application)
                return True
        return False

    def matching(self, priority: Priority, matches: Callable[[Item], bool]) -> list[tuple[QueueTurn, Item]]:
        """Return the waiting requests of one priority that match, by the applications' tags."""
        return [
            (turn, item)
            for application in sorted(self._applications.values(), key=_TAG)
            for turn, item in application.lines[priority].waiting
            if matches(item)
        ]

    def take(self, turn: QueueTurn, item: Item) -> None:
        """Take a request out of turn to join a batch, and charge its application."""
        application, line = self._places(turn)
        if self._remove(application, line, item):
            _charge(application, line, turn, turn.cost_us)

    def settle(self, turn: QueueTurn, ran_us: int) -> None:
        """Correct the charge to the real cost ``ran_us``; 0 if the request did not run."""
        application, line = self._places(turn)
        _charge(application, line, turn, ran_us - turn.cost_us)

    def clear_debts(self) -> None:
        """Clear all debts; call this when no request waits or runs.

        Otherwise an application that had used the idle site alone would have to wait until others catch up.
        """
        for application in self._applications.values():
            self._now = max(self._now, application.tag)
            application.now = max(application.now, *map(_TAG, application.lines))

    def _places(self, turn: QueueTurn) -> tuple[_Application[Item], _Line[Item]]:
        application = self._applications.get(turn.application)
        if application is None:
            if len(self._applications) >= APPLICATIONS_MAX:
                self._forget_idle()
            application = self._applications[turn.application] = _Application(self._now)
        return application, application.lines[turn.priority]

    def _forget_idle(self) -> None:
        """Forget the applications that do not wait, except those with the largest debts."""
        idle = [number for number, application in self._applications.items() if not application.waiting]
        idle.sort(key=lambda number: self._applications[number].tag)
        for number in idle[: -APPLICATIONS_MAX // 2]:
            del self._applications[number]

    def _charge_next(self, turn: QueueTurn, application: _Application[Item], line: _Line[Item]) -> None:
        self._now = max(self._now, application.tag)
        application.now = max(application.now, line.tag)
        _charge(application, line, turn, turn.cost_us)
        self._left(application)

    def _left(self, application: _Application[Item]) -> None:
        application.waiting -= 1
        self._waiting -= 1


def _first(
    number: int, application: _Application[Item], may: Callable[[int, Priority], bool] | None
) -> _Line[Item] | None:
    """Return the application's next line, among those that ``may`` run."""
    best: _Line[Item] | None = None
    for line in application.lines:
        if (
            line.waiting
            and (best is None or line.tag < best.tag)
            and (may is None or may(number, line.waiting[0][0].priority))
        ):
            best = line
    return best


def _charge(application: _Application[Item], line: _Line[Item], turn: QueueTurn, cost_us: float) -> None:
    application.tag += cost_us / turn.weight
    line.tag += cost_us / PRIORITY_WEIGHTS[turn.priority]


def flow_requests_max(places: int) -> int:
    """Return how many of ``places`` one flow (an application's requests of one priority) may hold."""
    return max(1, places - max(1, places // RESERVED_PART))
