"""Jobs with regions: each region runs rounds of its own, and the whole job counts their results.

Theory of operation. A region is a job within the job: it has its own id, register, committee, aggregator and rounds,
run by the same machines as the whole job. Two things differ. Its rounds start from parameters of the whole job,
which its aggregator adopts into its register (``job_register_transitions.ParentRound``). And what its rounds have made
since then is offered to the whole job as one update, by the site that aggregates the region: its *delegate*.

So no link carries more than one update for each region, and only the committee and the delegates read the register
of the whole job.

If the job allows it, a region that is cut off goes on alone from its own results, and is counted late when it is
back (``update_weighting``). An update is counted once, because each names the region's rounds that it is made from:
(after, until]. Before a region goes on alone, its register notes the parameters that the whole job may have counted
(``ParentRound.told``); the region offers nothing until it knows whether that is so.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from hashlib import sha256

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.election.committee_selection import CommitteeCandidate
from agent.logic.federation.state.effect_queue import JobContext, LivingSites
from agent.logic.federation.state.events import Metrics
from agent.logic.federation.state.job_register_transitions import Contribution, Contributions, ServedVersion
from agent.wire.catalog_documents import Job, Region
from agent.wire.mesh_calls import Offer

ID_CHARS_MAX = 80
"""Longest id of a job, in calls and in names of folders."""
ROUNDS_MAX = 10_000
"""Most rounds of a region: as many as any job may have, since the region ends with the whole job."""


class RegionPlace(Struct):
    """The role of a machine in a job with regions."""

    region: str = ""
    """For the whole job's machine: this site's region; empty if the site takes part by itself."""
    parent: JobId | None = None
    """For a region's machine: the whole job; else None."""
    is_over: bool = False
    """The whole job is over."""


def region_of(job: Job, name: str) -> Region | None:
    """The region ``name`` of ``job``, if it has one."""
    return next((region for region in job.regions if region.name == name), None)


def regional(job: Job, region: Region) -> Job:
    """The job that ``region`` runs for ``job``; every site derives the same."""
    mark = sha256(region.name.encode()).hexdigest()[:8]
    name = f"{job.id}.{mark}"
    if len(name) > ID_CHARS_MAX:
        name = sha256(name.encode()).hexdigest()
    return replace(
        job,
        id=JobId(name),
        committee=region.committee,
        rounds=ROUNDS_MAX,
        regions=(),
        sites_min=job.region_sites_min,
        publish="",
        deploy_sites=(),
        outer="none",
        result_bits=32,  # the whole job averages the regions' parameters
        robust_rule="" if job.privacy.secure_sum else job.robust_rule,
        privacy=replace(job.privacy, rounds=job.rounds) if job.privacy.epsilon else job.privacy,
        trees=job.trees and replace(job.trees, is_regional=True),
    )


def region_id(region: str) -> SiteId:
    """An id that stands for a region among ids of sites; no site has it, as theirs are hashes of keys."""
    return SiteId(sha256(b"atoll region\0" + region.encode()).digest())


class RegionContext:
    """``JobContext`` of a region's job: only the region's sites are alive, or may hold its blobs."""

    def __init__(self, around: JobContext, whole: Job, region: str) -> None:
        self._around, self._whole, self._region = around, whole, region

    def alive(self) -> Mapping[SiteId, float]:
        """Capacity of the region's living sites."""
        alive = self._around.alive()
        return LivingSites(lambda site: alive.get(site) if self._is_within(site) else None, lambda: alive)

    def is_callable(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return self._around.is_callable(site)

    def link_s(self, site: SiteId) -> float:
        """See ``JobContext``."""
        return self._around.link_s(site)

    def is_anyone_away(self) -> bool:
        """See ``JobContext``; members of other regions count, too."""
        return self._around.is_anyone_away()

    def is_held(self, digest: Digest) -> bool:
        """See ``JobContext``."""
        return self._around.is_held(digest)

    def is_arriving(self, digest: Digest) -> bool:
        """See ``JobContext``."""
        return self._around.is_arriving(digest)

    def refusal(self, job: Job) -> str:  # noqa: ARG002 - the protocol's shape
        """As for the whole job, which operators name in their settings."""
        return self._around.refusal(self._whole)

    def can_aggregate(self) -> bool:
        """See ``JobContext``."""
        return self._around.can_aggregate()

    def why_not_aggregate(self) -> str:
        """See ``JobContext``."""
        return self._around.why_not_aggregate()

    def may_run(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.may_run(self._whole)

    def needed(self, job: Job) -> tuple[Digest, ...]:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.needed(self._whole)

    def awaits_code(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """See ``JobContext``."""
        return False

    def awaits_approval(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.awaits_approval(self._whole)

    def unix_s(self, now: float) -> float:
        """See ``JobContext``."""
        return self._around.unix_s(now)

    def may_hold(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """Whether ``site`` is in the region and the residency of the whole job allows it."""
        return self._is_within(site) and self._around.may_hold(self._whole, site)

    def is_outside(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """As for the whole job; sites of other regions are outside too."""
        return not self._is_within(site) or self._around.is_outside(self._whole, site)

    def is_too_large(self, job: Job, site: SiteId) -> bool:  # noqa: ARG002 - the protocol's shape
        """See ``JobContext``."""
        return self._around.is_too_large(self._whole, site)

    def is_older(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return self._around.is_older(site)

    def name(self, site: SiteId) -> str:
        """See ``JobContext``."""
        return self._around.name(site)

    def is_gone(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return self._around.is_gone(site)

    def region(self, site: SiteId) -> str:
        """See ``JobContext``."""
        return self._around.region(site)

    def seats(self) -> list[CommitteeCandidate]:
        """The known sites of the region."""
        return [seat for seat in self._around.seats() if self._is_within(seat.site)]

    def is_metered(self, site: SiteId) -> bool:
        """See ``JobContext``."""
        return self._around.is_metered(site)

    def find_served(self, job: Job) -> ServedVersion | None:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.find_served(self._whole)

    def serves_named_rows(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.serves_named_rows(self._whole)

    def metrics_of_start(self, job: Job) -> Metrics:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.metrics_of_start(self._whole)

    def may_have_forgotten(self, job: Job) -> bool:  # noqa: ARG002 - the protocol's shape
        """As for the whole job."""
        return self._around.may_have_forgotten(self._whole)

    def substitute(self, job: Job, members: tuple[SiteId, ...], gone: SiteId) -> SiteId | None:
        """The region's first living site by id, if possible unmetered: all are in one failure domain."""
        found = (site for site in self.alive() if site not in members and site != gone)
        return min((site for site in found if self.may_hold(job, site)), key=self.is_metered, default=None)

    def sign(self, body: bytes) -> bytes:
        """See ``Signer``."""
        return self._around.sign(body)

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        """Whether ``site`` is in the region and has signed ``body``."""
        return self._is_within(site) and self._around.is_signed_by(site, body, signature)

    def _is_within(self, site: SiteId) -> bool:
        return self._around.region(site) == self._region


def overlaps(region: str, after: int, contents: Iterable[Contributions]) -> list[Contribution]:
    """Contributions that count rounds of the region after ``after``."""
    return [
        entry for content in contents for entry in content.entries if entry.region == region and entry.until > after
    ]


def late_by(
    region: str, offer: Offer, open_round: int, staleness_max: int, known: Callable[[int], Contributions | None]
) -> int | None:
    """How many rounds late a region's update is; None if the open round may not count it.

    It may if every round that could have counted some of it is known here, none has, and it started
    from parameters of the whole job or from what was counted of the region before.
    """
    late = open_round - offer.round
    if not 0 < late <= staleness_max:
        return None
    rounds = known_rounds(range(offer.round, open_round), known)
    if rounds is None or overlaps(region, offer.after, rounds.values()):
        return None
    if offer.base == rounds[offer.round].base:
        return late
    counted = (
        entry
        for content in rounds.values()
        for entry in content.entries
        if entry.region == region and entry.until == offer.after and entry.update == offer.base
    )
    return late if any(counted) else None


def known_rounds(numbers: range, known: Callable[[int], Contributions | None]) -> dict[int, Contributions] | None:
    """What these rounds counted; None if one of them is not known."""
    found = {number: content for number in numbers if (content := known(number)) is not None}
    return found if len(found) == len(numbers) else None
