"""Schedule of polls for the queues of language models at the sites that this one forwards texts to.

A text takes seconds, so answers alone report a queue too rarely, and a wrong choice costs seconds too. While a site
forwards texts, it therefore asks its best candidates for their wait.

Pure: time (monotonic seconds) is passed in.
"""

from dataclasses import dataclass
from typing import Final

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.gateway_control_messages import KnownModel

POLLED: Final = 3
"""Candidates of a forwarded text that are polled."""
PAUSE_S: Final = 1.0
WANTED_S: Final = 10.0
"""A site is polled for so long after it was a candidate."""
POLLS_MAX: Final = 8
"""Queues that are polled, so at most 4 kB a second; the one wanted longest ago is dropped."""


@dataclass(slots=True)
class _Poll:
    until_s: float
    next_at: float


class WaitPollSchedule:
    """Decides when to ask which site about which model."""

    def __init__(self) -> None:
        self._polls: dict[tuple[SiteId, KnownModel], _Poll] = {}

    def want(self, site: SiteId, model: KnownModel, now_s: float) -> None:
        """Poll a site from now on, or for longer."""
        former = self._polls.pop((site, model), None)
        self._polls[site, model] = _Poll(now_s + WANTED_S, now_s if former is None else former.next_at)
        if len(self._polls) > POLLS_MAX:
            del self._polls[next(iter(self._polls))]

    def due(self, now_s: float) -> list[tuple[SiteId, KnownModel]]:
        """Return the polls to make now; the caller reports each with ``ended``."""
        self._polls = {queue: poll for queue, poll in self._polls.items() if now_s < poll.until_s}
        found = [queue for queue, poll in self._polls.items() if poll.next_at <= now_s]
        for queue in found:
            self._polls[queue].next_at = NEVER
        return found

    def ended(self, site: SiteId, model: KnownModel, now_s: float) -> None:
        """A poll was answered, or has failed."""
        if (poll := self._polls.get((site, model))) is not None:
            poll.next_at = now_s + PAUSE_S
