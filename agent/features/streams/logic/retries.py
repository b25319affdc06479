"""Decides when the inputs on which a model has failed are tried again.

A *round* tries all of them, oldest first. It begins when there is a sign of a repair: the model or its version has
changed, or it answers again after several failures. Other repairs give no sign, such as that of a model which this one
calls. So a single input is tried now and then, as a *probe*, and its answer begins a round too.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from agent.features.streams.logic.losses import Losses
from agent.foundation.backoff import Backoff

INPUTS_MAX: Final = 10_000
BYTES_MAX: Final = 16 << 20
"""For one stream and source. Beyond either, the oldest are given up."""
AGE_S_MAX: Final = 7 * 86_400.0
"""A model that breaks before a long weekend is repaired within this time."""
PAUSE: Final = Backoff(first_s=5.0, max_s=3600.0)
"""The pause between two probes doubles."""
TRIES_MAX: Final = 36
"""With one version, which takes about a day. The input itself may be what crashes the model."""
FAILURES_OF_OUTAGE: Final = 3
"""So many failures in succession are more likely the model's fault than that of the inputs."""

T = TypeVar("T", bound=Hashable)


@dataclass(slots=True)
class _Failure:
    at: float
    size: int
    tries: int = 0


class Retries(Generic[T]):
    """The failed inputs of one stream and source. All times are Unix times."""

    def __init__(self, losses: Losses) -> None:
        self.on_removed: Callable[[T], None] = lambda _: None
        self._losses = losses
        self._failures: dict[T, _Failure] = {}
        self._bytes = 0
        self._round: deque[T] = deque()
        self._probe: T | None = None
        self._model: object = None
        self._failures_in_succession = 0
        self._pause_s = PAUSE.first_s
        self._paused_at = 0.0

    def __len__(self) -> int:
        """Return the number of inputs that wait."""
        return len(self._failures)

    def __iter__(self) -> Iterator[T]:
        """Yield the inputs, oldest first. They may be removed meanwhile."""
        return iter([*self._failures])

    @property
    def is_in_round(self) -> bool:
        """Whether further inputs are due at once."""
        while self._round and self._round[0] not in self._failures:
            self._round.popleft()
        return bool(self._round)

    def add(self, failed: T, at: float, size: int = 0) -> None:
        """Keep an input on which the model has first failed at this time."""
        if failed in self._failures:
            return
        if not (self._failures and self._failures_in_succession):
            self._pause_s = PAUSE.first_s
            self._paused_at = at
        self._failures_in_succession += 1
        self._failures[failed] = _Failure(at, size)
        self._bytes += size
        self.expire(at)

    def note_answer(self) -> None:
        """Note that the model has answered a new input."""
        if self._failures_in_succession >= FAILURES_OF_OUTAGE and not self.is_in_round:
            self._begin_round()
        self._failures_in_succession = 0

    def follow(self, model: object) -> None:
        """Take what names the present model, its version and the way in which it is asked."""
        if model != self._model:
            self._model = model
            for failure in self._failures.values():
                failure.tries = 0
            self._pause_s = PAUSE.first_s
            self._begin_round()

    def take_due(self, now: float) -> T | None:
        """Return the next input to try. It stays, unless ``note_repaired`` or ``remove`` follows."""
        self.expire(now)
        self._probe = None
        if self.is_in_round:
            self._paused_at = now
            due = self._round.popleft()
        elif self._failures and abs(now - self._paused_at) >= self._pause_s:
            self._pause_s = PAUSE.next_s(self._pause_s)
            self._paused_at = now
            due = min(reversed(self._failures), key=lambda failed: self._failures[failed].tries)
            if self._failures[due].tries >= TRIES_MAX:
                return None
            self._probe = due
        else:
            return None
        self._failures[due].tries += 1
        return due

    def note_repaired(self, failed: T) -> None:
        """Note that the model has now answered this input."""
        self.remove(failed)
        self._failures_in_succession = 0
        if failed == self._probe:
            self._pause_s = PAUSE.first_s
            self._begin_round()

    def remove(self, failed: T) -> None:
        """Forget an input, which is no loss."""
        if (failure := self._failures.pop(failed, None)) is not None:
            self._bytes -= failure.size
            self.on_removed(failed)

    def expire(self, now: float) -> None:
        """Give up the inputs beyond the limits."""
        while self._failures:
            oldest, failure = next(iter(self._failures.items()))
            if len(self._failures) <= INPUTS_MAX and self._bytes <= BYTES_MAX and now - failure.at <= AGE_S_MAX:
                return
            self.give_up(oldest, now)

    def give_up(self, failed: T, now: float) -> None:
        """Forget an input, and report it as lost."""
        failed_at = self._failures[failed].at
        self._losses.note("retries", failed_at, failed_at, now, inputs=1)
        self.remove(failed)

    def _begin_round(self) -> None:
        self._round = deque(failed for failed, failure in self._failures.items() if failure.tries < TRIES_MAX)
