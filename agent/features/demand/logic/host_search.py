"""Finds a site for a copy that cannot wait for demand: a request has no site, or ``replicas_min`` is not met.

The sites are asked one by one, first for free memory and then for an eviction. The one that accepts is asked again
until its copy is ready, so that the search goes on if its download or load fails.
"""

from collections import deque
from collections.abc import Sequence
from typing import Final

from agent.features.demand.logic.events import Send
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.placement_messages import ReplicaReply, ReplicaRequest

FIRST_HOSTS: Final = 12
FURTHER_HOSTS: Final = 20
"""Each round asks the best sites, and as many of the others in turn: only a site knows whether it has a GPU."""
ASK_AGAIN_S: Final = 1.0
PATIENT_ROUNDS: Final = 2
"""After so many rounds, a request no longer waits for a copy to fall idle."""
SILENT: Final = ReplicaReply("later", "it does not respond")


class HostSearch:
    """One search, in rounds."""

    def __init__(self, model: str, due_at: float, *, is_awaited: bool, is_check: bool = False) -> None:
        self.model = model
        self.is_check = is_check
        """See ``ReplicaRequest``; it ends when a request comes."""
        self.due_at = due_at
        self.asked: Send | None = None
        """The call whose answer is outstanding."""
        self.refusals: dict[SiteId, ReplicaReply] = {}
        """Of the present round, or else of the last."""
        self._is_awaited = is_awaited
        self._queue: deque[tuple[SiteId, bool]] = deque()
        self._rounds = 0
        self._further_asked = 0
        self._has_asked_all = False

    @property
    def is_in_round(self) -> bool:
        """Whether a site is left to ask."""
        return bool(self._queue)

    @property
    def is_hopeless(self) -> bool:
        """After a round: whether another would end the same way."""
        verdicts = {answer.verdict for answer in self.refusals.values()}
        return "full" in verdicts or (self._has_asked_all and "later" not in verdicts)

    def begin_round(self, hosts: Sequence[SiteId]) -> None:
        """``hosts``: the best first."""
        first = FIRST_HOSTS + self._further_asked
        chosen = [*hosts[:FIRST_HOSTS], *hosts[first : first + FURTHER_HOSTS]]
        self._has_asked_all = first + FURTHER_HOSTS >= len(hosts)
        self._further_asked = 0 if self._has_asked_all else self._further_asked + FURTHER_HOSTS
        self._queue = deque((site, False) for site in chosen)
        self.refusals = {}
        self._rounds += not self.is_check

    def ask(self) -> Send:
        """Return the next call."""
        site, may_evict = self._queue[0]
        self.due_at = NEVER
        is_overdue = self._is_awaited and self._rounds > PATIENT_ROUNDS
        self.asked = Send(site, ReplicaRequest(self.model, self._is_awaited, may_evict, self.is_check, is_overdue))
        return self.asked

    def answered(self, reply: object, now: float) -> bool:
        """Take the answer; returns whether the site has accepted."""
        answer = reply if isinstance(reply, ReplicaReply) else SILENT
        self.asked = None
        if answer.verdict == "accepted":
            self.due_at = now + ASK_AGAIN_S
            return True
        self.due_at = now
        site, may_evict = self._queue.popleft()
        self.refusals[site] = answer
        if answer.verdict == "full":
            self._queue.clear()
        elif answer.verdict == "later" and not may_evict and answer is not SILENT:
            # Before the further sites: in a full fleet, each of them would add a round trip to the wait.
            unasked = sum(not evicts for _, evicts in self._queue)
            further = max(unasked - max(FIRST_HOSTS - len(self.refusals), 0), 0)
            self._queue.insert(len(self._queue) - further, (site, True))
        return False
