"""The accusations against a suspect, and how long it has to refute them.

A member is declared dead only after enough distinct accusers, so no single site can do it while
three are alive. Lifeguard (section 4.2, 'LHA-Suspicion') shortens the time to refute with each
confirmation. Here there are two cases: with enough accusers the time is Lifeguard's minimum; with
fewer the suspect stays, and this site probes it itself.
"""

from collections.abc import Iterable
from dataclasses import dataclass, field

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.membership.settings import Settings
from agent.wire.membership_records import Accusation, Signed

ACCUSERS_KEPT = 6
"""More than any decision needs; bounds the memory that many accusers can use."""
REMINDERS, REMINDER_SHARE = 3, 0.16
"""How often each site sends a suspect its accusation, and the share of the time to refute between two reminders.

The reminders are sent in the second half of that time, because in a large cluster a refutation can get lost among other
rumors.
"""


class SignedAccusation(Struct):
    """The signed statement of one accuser."""

    signed: Signed
    is_refused: bool


@dataclass(slots=True)
class Suspicion:
    """The accusations against one incarnation of one member."""

    incarnation: int
    started_at: float
    held_until: float = 0.0
    """Do not declare it dead before this time (this process was stalled, or heard the suspect)."""
    accusers: dict[SiteId, SignedAccusation] = field(default_factory=dict)
    refused: int = 0
    """Number of accusers that saw the member's port refused."""
    reminders: int = 0
    """Reminders still to be sent before it is declared dead."""
    checks: int = 0
    """How often it was found to have too few accusers."""

    def add(self, accusation: Accusation, signed: Signed) -> bool:
        """Count one accusation; False if its accuser is counted already or the limit is reached."""
        if accusation.accuser in self.accusers or len(self.accusers) >= ACCUSERS_KEPT:
            return False
        self.accusers[accusation.accuser] = SignedAccusation(signed, accusation.is_refused)
        self.refused += accusation.is_refused
        return True

    def evidence(self, count: int) -> tuple[Signed, ...]:
        """The accusations of the first ``count`` accusers."""
        return tuple(accusation.signed for accusation in self.accusers.values())[:count]

    def remove_accusers(self, accusers: Iterable[SiteId]) -> None:
        """Remove the accusations of these members."""
        for accuser in accusers:
            if (evidence := self.accusers.pop(accuser, None)) is not None:
                self.refused -= evidence.is_refused

    def deadline(self, settings: Settings, needed: int, floor_s: float) -> float:
        """When the suspect is dead unless it refutes; with too few accusers or reminders left, when to check again.

        Args:
            settings: the times.
            needed: accusers needed to declare it dead, at least 1.
            floor_s: ``settings.suspicion_floor_s`` for the cluster's size.
        """
        if len(self.accusers) < needed:
            timeout_s = settings.confirm_after_s
        elif self.refused >= min(2, needed):
            timeout_s = settings.refused_suspicion_s
        else:
            timeout_s = floor_s * (1 - REMINDER_SHARE * self.reminders)
        return max(self.started_at + timeout_s, self.held_until)
