"""How long a round waits for sites that have not delivered their updates yet.

The updates that have arrived show how long this round takes: the deadline is their median, plus a few times their
spread (median absolute deviation, which no straggler can stretch), plus slack. A site that is known to be slow gets
the time that it took before, so that a small board among servers is counted each time. A site that was too late once
gets one longer chance; after a second time the round does not wait for it.

In a round with ``round_seconds``, all of this concerns only the time that a site needs besides its training.

A mean must not lack most of the job's data. So the aggregator asks late sites for their progress shortly before it
would go on without them, and waits as long as sites that hold most of the data make progress. Sites of older
versions do not report any. Transfers that are running extend the wait too (``Cohort.awaits_transfers``).

The job's time-out ends the wait for a minority. Unless its author has set it, it grows with rounds that take longer
than the time-out itself, for the sites that make progress (``timeout_s``).

Timed rounds with ``overlap`` on a shared dataset are stricter (``ends_together``). They exist to keep all sites busy,
and the samples of a late site go to others. So a minority is waited for only while its work is worth the others' idle
time (``worthwhile_wait_s``), and a majority until the time-out. A site that could not begin a round early gets a
shorter one (``head_start_s``).
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from math import inf
from statistics import median

from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.job_register_transitions import Contributions
from agent.logic.training.trainer_messages import SILENCE_S_MIN
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import Offer

SPREADS = 6.0
"""Spreads to wait: four standard deviations if arrivals were normally distributed. A later site has some other
problem."""
SPREAD_LEAST = 1.0
"""Lowest spread, as a share of the median: two sites that deliver together tell little about a third."""
SLACK_S = 2.0
"""Time to repeat one lost offer, and to transfer an update."""
TAKEOVER_S = 4.0
"""Time that a site may need to learn of a new aggregator, and to offer its update again."""
OWN_FACTOR = 1.5
"""Factor on the time that the site itself took for an earlier round."""
TIMED_SLACK = 0.1
"""Share of ``round_seconds`` by which a site may begin late, and still train for the whole time (``round_length``)."""
OVERLAP_WAITED = 0.25
"""Share of a job's ``overlap`` that may go into waiting: the others train on, and the exchange has the rest."""

ASK_BEFORE_S = 1.0
"""Late sites are asked this long before the deadline, so that answers over slow links arrive in time."""
ASK_EVERY_S = 5.0
ASKED_MAX = 64
"""If more sites are late, none is asked: no single one holds most of the data."""
WAIT_S_MAX = 86_400.0
"""The longest time-out that a job may ask for."""
ROUND_TIMEOUT_S = 120.0
"""The time-out of a job whose file sets none."""
LONG_ROUND_FACTOR = 3.0
"""In long rounds, a site that makes progress may take about four times as long as the fastest."""
SILENT_SHARE = 0.25
"""Share of the fastest site's time for which a slower one may show no progress, as while it stores a large update."""


def has_default_timeout(job: Job) -> bool:
    """Whether the job's file leaves ``round_timeout_s`` out."""
    return not job.round_s_max and job.round_timeout_s == max(ROUND_TIMEOUT_S, job.round_seconds)


def timeout_s(job: Job, fastest_s: float) -> float:
    """How long sites that are at work are waited for after the first has finished, which took ``fastest_s``."""
    beyond_s = max(0.0, fastest_s - job.round_timeout_s) if has_default_timeout(job) else 0.0
    return min(job.round_timeout_s + LONG_ROUND_FACTOR * beyond_s, WAIT_S_MAX)


def patience_s(arrived_s: Sequence[float], own_s: Iterable[float] = ()) -> float:
    """How long after its opening a round goes on without the missing updates.

    Args:
        arrived_s: when each update of this round arrived.
        own_s: how long those still open took for an earlier round, where that is known.

    Returns:
        Seconds; infinity if nothing is known that could tell (so far only late updates have come).
    """
    own = [OWN_FACTOR * seconds + SLACK_S for seconds in own_s]
    if not arrived_s:
        return max(own, default=inf)
    middle = median(arrived_s)
    spread = median(abs(seconds - middle) for seconds in arrived_s)
    common_s = middle + max(SPREADS * spread, SPREAD_LEAST * middle) + SLACK_S
    return max([common_s, *own])


def inherited_arrival_s(job: Job, took_s: float, offer: Offer) -> float:
    """Return the time that an update stands for in a round that the aggregator has taken over.

    Finished updates come at once then, which says nothing about how long the others need.
    """
    trained_s = 0.0 if job.round_seconds else dict(offer.metrics).get("train_s", 0.0)
    return max(took_s, TAKEOVER_S, min(trained_s, WAIT_S_MAX))


def ends_together(job: Job) -> bool:
    """Whether the job's sites begin rounds early, and the aggregator can shorten the round of one that has not."""
    return bool(job.overlap and job.round_seconds and job.leases_samples)


def worthwhile_wait_s(
    job: Job, arrived_s: Sequence[float], late: Collection[SiteId], here: int, last: Contributions | None
) -> float:
    """How long after the median arrival the ``late`` sites are waited for, in a job that ``ends_together``.

    Each of them would bring a round's work, and each of the ``here`` sites may lose the time of the wait. A site whose
    round was not shortened always gets ``OVERLAP_WAITED``. ``last`` is the record of the round before.
    """
    has_whole_round = any(not head_start_s(job, site, last) for site in late)
    slack_s = OVERLAP_WAITED * job.overlap * job.round_seconds if has_whole_round else 0.0
    return max(job.round_seconds * len(late) / here, slack_s + patience_s(arrived_s))


def head_start_s(job: Job, site: SiteId, last: Contributions | None) -> float:
    """How much of the round after ``last`` other sites may have trained already, and this site probably has not."""
    if not ends_together(job) or last is None or any(entry.site == site for entry in last.entries):
        return 0.0
    return job.overlap * job.round_seconds


class SitePaces:
    """How long each site took for its rounds, as one aggregator has seen it."""

    def __init__(self) -> None:
        self._took_s: dict[SiteId, float] = {}
        self._missed: dict[SiteId, int] = {}

    def arrived(self, site: SiteId, after_s: float) -> None:
        """Note that the site's update came in time."""
        self._took_s[site] = after_s
        self._missed.pop(site, None)

    def closed(self, late: Iterable[SiteId], after_s: float) -> None:
        """Note that the round goes on without the sites ``late``."""
        for site in late:
            self._missed[site] = self._missed.get(site, 0) + 1
            if self._missed[site] == 1:
                self._took_s[site] = max(after_s, self._took_s.get(site, 0.0))
            else:
                self._took_s.pop(site, None)

    def is_given_up(self, site: SiteId) -> bool:
        """Whether the site was too late for the last two rounds."""
        return self._missed.get(site, 0) > 1

    def of(self, sites: Collection[SiteId]) -> list[float]:
        """The known round durations of ``sites``."""
        return [self._took_s[site] for site in sites if site in self._took_s]


@dataclass(slots=True)
class SiteProgress:
    """What one site has reported last."""

    samples: int
    done: float
    moved_at: float
    """When ``done`` changed last."""


class TrainingProgress:
    """Progress of sites that are late in the open round."""

    def __init__(self, round_timeout_s: float) -> None:
        """``round_timeout_s``: a site without progress for so long is not waited for (at least ``SILENCE_S_MIN``)."""
        self._silence_s = max(round_timeout_s, SILENCE_S_MIN)
        self._known: dict[SiteId, SiteProgress] = {}
        self._asked_at: dict[SiteId, float] = {}

    def open(self) -> None:
        """A round begins."""
        self._known, self._asked_at = {}, {}

    def to_ask(self, late: Collection[SiteId], now: float) -> list[SiteId]:
        """The late sites that should be asked for their progress now."""
        if len(late) > ASKED_MAX:
            return []
        due = [site for site in late if now - self._asked_at.get(site, -NEVER) >= ASK_EVERY_S]
        self._asked_at |= dict.fromkeys(due, now)
        return due

    def reported(self, site: SiteId, samples: int, done: float, now: float) -> None:
        """Note a site's answer; ``done`` is the share of its steps that are done."""
        known = self._known.get(site)
        if known is None or done != known.done:
            self._known[site] = SiteProgress(samples, done, now)

    def of(self, site: SiteId) -> SiteProgress | None:
        """What ``site`` has reported last."""
        return self._known.get(site)

    def is_any_at_work(self, late: Collection[SiteId], fastest_s: float, now: float) -> bool:
        """Whether a late site makes progress; ``fastest_s``: the time that the round's first update took."""
        silence_s = max(self._silence_s, SILENT_SHARE * fastest_s)
        return any(now - self._known[site].moved_at <= silence_s for site in late if site in self._known)

    def have_most(self, late: Collection[SiteId], counted: int, opened_at: float, now: float) -> bool:
        """Whether late sites that still make progress train on more than ``counted`` samples."""
        at_work = [
            known.samples
            for site in late
            if (known := self._known.get(site)) is not None and now - known.moved_at <= self._silence_s
        ]
        return sum(at_work) > counted and now - opened_at < WAIT_S_MAX
