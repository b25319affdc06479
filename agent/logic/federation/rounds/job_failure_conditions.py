"""When the aggregator fails a job: one of its dates has passed, or a round can no longer succeed.

A job has dates by which it must begin and end, so that one which has waited weeks for its data does not start when the
data comes. Jobs of older versions have none.

A round cannot succeed if sites have given up, none is at work, and updates are missing. Sites without data may get
some, but a job does not wait for that once others have tried and failed: it ends, and says why. It ends at once if no
site can do better: the job's own code fails everywhere, or no site's data were ever readable. If the code has worked at
one site, the job waits for others whose operators may still approve it.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from datetime import UTC, datetime

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.rounds.update_collection import NO_ANSWER, CohortMember
from agent.logic.federation.state.job_register_transitions import JobValue, length_of
from agent.wire.catalog_documents import Job

GIVEN_UP_S = 20.0
"""Wait before the job fails; a site that is just being restarted is back by then."""
AWAY_S = 600.0
"""The same while members are offline: a network cut may end, and one of them may have the missing update."""
FINAL_S = 4.0
"""Wait after a final error, so that the other participants can report that they are training."""
REASONS_MAX = 3


def ends_at_s(job: Job, value: JobValue) -> float:
    """Unix time at which the job fails unless it has moved on; ``NEVER`` if it has no such date."""
    if value.state not in ("running", "resting"):
        return NEVER
    begin_by = job.begin_by_s if value.round == 0 else 0
    return min((at for at in (begin_by, job.end_by_s) if at), default=NEVER)


def over_because(job: Job, value: JobValue, unix_s: float) -> str:
    """Why the job ends at ``unix_s``; empty if it goes on."""
    at = ends_at_s(job, value)
    if unix_s < at:
        return ""
    day = datetime.fromtimestamp(at, UTC).strftime("%Y-%m-%d %H:%M UTC")
    if at == job.end_by_s:
        rounds = value.cycle.after + length_of(job, value).rounds
        return f"its end date, {day}, has passed after {value.round} of {rounds} rounds"
    return f"no round was made by {day}, its latest start date"


class StalledRound:
    """Remembers since when a round cannot succeed."""

    def __init__(self) -> None:
        self._since = NEVER

    def reset(self) -> None:
        """A round begins, or goes on."""
        self._since = NEVER

    def hopeless_because(
        self, entries: Collection[CohortMember], alive: Collection[SiteId], now: float, *, is_anyone_away: bool
    ) -> str:
        """Why the job ends, once that is certain; empty until then.

        Args:
            entries: participants of a round that has fewer updates than it needs.
            alive: sites that seem alive.
            now: monotonic time, seconds.
            is_anyone_away: members that are not alive may come back.
        """
        given_up = [entry for entry in entries if entry.has_given_up]
        if not given_up or _is_anyone_at_work(entries, alive):
            self.reset()
            return ""
        self._since = min(self._since, now)
        is_final = all(entry.is_final for entry in given_up)
        may_approve = any(entry.awaits_approval for entry in entries)
        if may_approve and any(entry.state == "fetched" for entry in entries):
            return ""
        if is_final and not _may_others_succeed(entries):
            patience_s = FINAL_S
        else:
            patience_s = AWAY_S if is_anyone_away or may_approve else GIVEN_UP_S
        if now - self._since < patience_s:
            return ""
        return _why_given_up(given_up)


def _is_anyone_at_work(entries: Collection[CohortMember], alive: Collection[SiteId]) -> bool:
    return any(entry.state in ("training", "offered") and (entry.region or entry.site in alive) for entry in entries)


def _may_others_succeed(entries: Collection[CohortMember]) -> bool:
    return any(entry.state in ("fetched", "invited") or entry.reason == NO_ANSWER for entry in entries)


def _why_given_up(given_up: Collection[CohortMember]) -> str:
    """Return the reasons of the sites, then those of the regions."""
    sites = _summary(Counter(entry.reason for entry in given_up if not entry.region))
    regions = [f"in region {entry.region}, {entry.reason}" for entry in given_up if entry.region]
    return "; ".join(filter(None, (sites, *regions[:REASONS_MAX])))


def _summary(reasons: Mapping[str, int]) -> str:
    """How many sites gave up for which reasons, the most frequent first."""
    ranked = sorted(reasons.items(), key=lambda pair: (-pair[1], pair[0]))
    parts = [
        f"{count} site{'s' if count > 1 else ''} gave up ({reason or 'no reason given'})"
        for reason, count in ranked[:REASONS_MAX]
    ]
    if len(ranked) > REASONS_MAX:
        parts.append(f"{sum(count for _, count in ranked[REASONS_MAX:])} more gave up")
    return "; ".join(parts)
