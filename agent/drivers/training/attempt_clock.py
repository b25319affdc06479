"""Measures where a site's time goes between the ends of two attempts of a job."""

from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from dataclasses import replace

from agent.drivers.system.clock import monotonic_s
from agent.logic.training.trainer_messages import LocalData
from agent.wire.training_work import TimeSpent, Work


class AttemptClock:
    """The clock of one job. An attempt ends when its trainer has written the update."""

    def __init__(self) -> None:
        """The time before the first attempt counts for nothing."""
        self._ended_at: float | None = None
        self._idle_since = self._asked_at = 0.0
        self._data_s = self._result_s = 0.0

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Note that the site has the round's parameters. The time of an attempt that fails is no wait for them."""
        self._asked_at = monotonic_s()
        if self._ended_at is None:
            self._ended_at = self._idle_since = self._asked_at
        try:
            yield
        except BaseException:
            self._result_s += self._waited_s()
            self._idle_since = monotonic_s()
            raise

    def trained_until(self, paused_at: float) -> None:
        """Note that an early attempt, whose steps count, has used the wait until then."""
        self._idle_since = paused_at

    @asynccontextmanager
    async def waiting_for_data(self, filling: AbstractAsyncContextManager[LocalData]) -> AsyncIterator[LocalData]:
        """Enter ``filling``, and count how long that takes."""
        began_at = monotonic_s()
        async with filling as data:
            self._data_s += monotonic_s() - began_at
            yield data

    def end(self, work: Work | None) -> Work | None:
        """End an attempt; return its work with the times that the trainer cannot know."""
        assert self._ended_at is not None, "an attempt has begun"
        now = monotonic_s()
        whole_s, data_s, result_s = now - self._ended_at, self._data_s, self._result_s + self._waited_s()
        self._ended_at = self._idle_since = now
        self._data_s = self._result_s = 0.0
        if work is None:
            return None
        spent = work.spent or TimeSpent()
        known_s = work.seconds + spent.evaluating_s + spent.parameters_s + data_s + result_s
        return replace(
            work, spent=replace(spent, data_s=data_s, result_s=result_s, other_s=max(0.0, whole_s - known_s))
        )

    def _waited_s(self) -> float:
        return max(0.0, self._asked_at - self._idle_since)
