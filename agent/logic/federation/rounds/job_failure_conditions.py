"""When the aggregator fails a job: one of its dates has passed, or a round can no longer succeed.

A job has dates by which it must begin and end, so that one which has waited weeks for its data does not start when the
data comes. Jobs of older versions have none.

A round cannot succeed if sites have given up, none is at work, and updates are missing. Sites without data may get
some, but a job does not wait for that once others have tried and failed: it ends, and says why. It ends at once if no
site can do better: the job's own code fails everywhere, or no site's data were ever readable. If the code has worked at
one site, the job waits for others whose operators may still approve it. It waits without a limit for sites
that are only held up (``agent.logic.bundles.error_summary.PASSING``).
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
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
NAMES_MAX = 3
"""The reason of a failure has little room; of more sites it has only the number."""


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


def is_only_held_up(entries: Collection[CohortMember], least: int) -> bool:
    """Whether sites are held up, and either none has given up for good, or the round has ``least`` without those."""
    held_up = sum(entry.is_held_up for entry in entries)
    fetched = sum(entry.state == "fetched" for entry in entries)
    return bool(held_up) and (held_up + fetched >= least or held_up == sum(entry.has_given_up for entry in entries))


class StalledRound:
    """Remembers since when a round cannot succeed."""

    def __init__(self, name: Callable[[SiteId], str]) -> None:
        """``name`` returns a site's name."""
        self._name = name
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
        return _why_given_up(given_up, self._name)


def _is_anyone_at_work(entries: Collection[CohortMember], alive: Collection[SiteId]) -> bool:
    return any(entry.state in ("training", "offered") and (entry.region or entry.site in alive) for entry in entries)


def _may_others_succeed(entries: Collection[CohortMember]) -> bool:
    return any(entry.state in ("fetched", "invited") or entry.reason == NO_ANSWER for entry in entries)


def _why_given_up(given_up: Collection[CohortMember], name: Callable[[SiteId], str]) -> str:
    """Return the reasons of the sites, then those of the regions."""
    names = defaultdict[str, list[str]](list)
    for entry in given_up:
        if not entry.region:
            names[entry.reason].append(name(entry.site))
    regions = [f"in region {entry.region}: {entry.reason}" for entry in given_up if entry.region]
    return "; ".join(filter(None, (_summary(names), *regions[:REASONS_MAX])))


def _summary(names: Mapping[str, list[str]]) -> str:
    """Which sites gave up for which reasons, the most frequent first; ``names``: of the sites, by reason."""
    ranked = sorted(names.items(), key=lambda pair: (-len(pair[1]), pair[0]))
    parts = []
    for reason, sites in ranked[:REASONS_MAX]:
        who = ", ".join(sorted(sites)) if len(sites) <= NAMES_MAX else f"{len(sites)} sites"
        parts.append(f"{who} gave up ({reason or 'no reason given'})")
    if len(ranked) > REASONS_MAX:
        parts.append(f"{sum(len(sites) for _, sites in ranked[REASONS_MAX:])} more gave up")
    return "; ".join(parts)
