"""What a job's machine gets from the site's database at start, and which blobs it needs."""

from collections.abc import Iterable
from dataclasses import dataclass

from agent.federation.history import CommittedRound, RoundHistory, RoundSummary
from agent.federation.job_register import RegisterRow
from agent.federation.job_register_transitions import JobValue
from agent.federation.participant import Update
from agent.foundation.ids import Digest


@dataclass(frozen=True, slots=True)
class Restored:
    """What this site's database holds of a job."""

    value: JobValue | None = None
    register: RegisterRow | None = None
    update: Update | None = None
    rounds: tuple[CommittedRound | RoundSummary, ...] = ()
    barred_because: str = ""
    """Why this site may not vote; empty if it may."""


@dataclass(frozen=True, slots=True)
class References:
    """Blobs that matter to a job at one site."""

    needed: frozenset[Digest]
    """Blobs that have to stay here, whatever copies other sites have."""
    named: frozenset[Digest]
    """Blobs that the history of an ended job names: other sites may ask for them."""


def references(
    needed: set[Digest],
    values: Iterable[JobValue | None],
    history: RoundHistory,
    submitted: set[Digest],
    *,
    is_over: bool,
) -> References:
    """All blobs that matter to a job, whether they are here or not.

    Args:
        needed: blobs that the parts of its machine need.
        values: the values of its register that this site has read and accepted.
        history: its rounds.
        submitted: files that were submitted with the job.
        is_over: blobs that only the values and rounds name may then be removed.
    """
    named = {counted.contributions for counted in history.rounds.values()} | history.sought()
    named |= submitted
    for value in values:
        if value is not None:
            named |= value.named
    if is_over:
        return References(frozenset(needed), frozenset(named - needed))
    return References(frozenset(needed | named), frozenset())
