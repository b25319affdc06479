"""The parts of updates that a site has fetched for the ranges of the open round.

They stay until the round is over, so that a mean of other updates needs only the parts that it adds. Some are fetched
before the mean is asked for, while other sites still train.
"""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final

from agent.foundation.ids import Digest
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob, Label
from agent.wire.limits import MEMBERS_MAX
from agent.wire.mesh_calls import Summand, SumRange

FETCHES_MAX: Final = 8
"""Fetches at a time: enough to keep a link busy, few enough not to overload it."""
KEPT_MAX: Final = 2 * MEMBERS_MAX
"""Two ranges of the largest round. Further parts stay only while a range needs them."""


def fetches_max(wanted: SumRange) -> int:
    """Return how many parts are fetched at a time. Small ones spend most of their time in round trips."""
    return max(FETCHES_MAX, wanted.parts // FETCHES_MAX)


def in_fetching_order(wanted: SumRange) -> Sequence[Summand]:
    """Return the summands, beginning at another one for each range: otherwise all owners ask the same sites at once."""
    first = len(wanted.summands) * wanted.part // wanted.parts
    return (*wanted.summands[first:], *wanted.summands[:first])


class FetchedParts:
    """For one job at one site."""

    def __init__(self, env: JobEnv) -> None:
        self._job, _, self._outbox, self._context = env
        self.kept: set[Digest] = set()
        self._to_fetch: deque[Summand] = deque()
        self._under_way: set[Digest] = set()
        self._fetches_max = FETCHES_MAX

    def keep(self, parts: Iterable[Digest]) -> None:
        """Keep parts that a range has fetched."""
        if len(self.kept) < KEPT_MAX:
            self.kept.update(parts)

    def fetch_early(self, wanted: SumRange) -> None:
        """Fetch these parts, a few at a time. One that is missing is tried again when its range is asked for."""
        if len(self.kept) < KEPT_MAX:
            self._fetches_max = fetches_max(wanted)
            self._to_fetch.extend(summand for summand in in_fetching_order(wanted) if summand.part not in self.kept)
            self.kept.update(summand.part for summand in wanted.summands)
            self._go_on()

    def stop_fetching(self) -> None:
        """Begin no further fetch: a range now fetches what it needs."""
        self._to_fetch.clear()

    def fetch_ended(self, digest: Digest) -> None:
        """Begin the next fetch."""
        self._under_way.discard(digest)
        self._go_on()

    def _go_on(self) -> None:
        while self._to_fetch and len(self._under_way) < self._fetches_max:
            summand = self._to_fetch.popleft()
            if not self._context.is_held(summand.part):
                self._under_way.add(summand.part)
                label = Label(summand.part, self._job.residency, readers=())
                self._outbox.emit(label, FetchBlob(summand.part, (summand.site,)))

    def release(self) -> tuple[set[Digest], set[Digest]]:
        """Keep nothing any more; return the parts that were kept, and those of them that are still on their way."""
        released = self.kept, self._under_way
        self.kept, self._under_way = set(), set()
        self.stop_fetching()
        return released
