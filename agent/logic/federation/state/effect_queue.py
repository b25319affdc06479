"""The outbox of a job's machine: effects to carry out, and calls that wait for their replies.

All parts of a machine share one outbox. ``ask`` takes a continuation, which runs when the driver brings the reply,
in the same single-threaded step as everything else.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import NamedTuple, Protocol

from agent.foundation.ids import Digest, SiteId
from agent.foundation.signer_interface import Signer
from agent.logic.election.committee_selection import CommitteeCandidate
from agent.logic.federation.state.events import Ask, JobEffect, Metrics
from agent.logic.federation.state.job_register_transitions import ServedVersion
from agent.wire.catalog_documents import Job
from agent.wire.mesh_calls import Call, Reply

SOURCES_MAX = 16
"""Most sources named for one fetch; more than it can use at a time."""
Then = Callable[[Reply | None, float], None]
CALLS_WAITING_MAX = 20_000
"""Two conversations with every member of the largest mesh; reached only through a defect."""


class JobContext(Signer, Protocol):
    """What a job's machine may know of its site and of the mesh; safety depends on nothing but the signatures."""

    def alive(self) -> Mapping[SiteId, float]:
        """The capacity of each site that seems alive, including this site, in the order of their ids.

        Looking up one site is cheap; iterating over all sites is not.
        """
        ...

    def is_callable(self, site: SiteId) -> bool:
        """Whether calls from here reach this living site, judged by the calls so far."""
        ...

    def link_s(self, site: SiteId) -> float:
        """The round trip to a site for which time limits must allow (``link_limit_s``)."""
        ...

    def is_anyone_away(self) -> bool:
        """Whether any member is offline and may come back."""
        ...

    def is_held(self, digest: Digest) -> bool:
        """Whether the blob is complete on this site's disk."""
        ...

    def is_arriving(self, digest: Digest) -> bool:
        """Whether a fetch of the blob runs and has received data. A fetch whose data stops ends by itself."""
        ...

    def refusal(self, job: Job) -> str:
        """Why this site takes no part in the job's training; empty if it does."""
        ...

    def can_aggregate(self) -> bool:
        """Whether this site has what an aggregator needs (PyTorch)."""
        ...

    def why_not_aggregate(self) -> str:
        """What ``can_aggregate`` misses, for people; empty if nothing, or if that is not known."""
        ...

    def may_run(self, job: Job) -> bool:
        """Whether this site may run the job's code; first parameters and exports need it."""
        ...

    def needed(self, job: Job) -> tuple[Digest, ...]:
        """Files that the job's code needs to run here: its model's fixed part, and packages that this site lacks."""
        ...

    def awaits_code(self, job: Job) -> bool:
        """Whether the operator allows the job's code, which this site has yet to fetch or, after a start, to read."""
        ...

    def awaits_approval(self, job: Job) -> bool:
        """Whether the job's code may not run here yet, because this site's operator has not approved it."""
        ...

    def unix_s(self, now: float) -> float:
        """Unix time at ``now``; for display and for the job's start and end dates."""
        ...

    def may_hold(self, job: Job, site: SiteId) -> bool:
        """Whether the job's residency label lets its parameters and updates go to ``site``."""
        ...

    def is_outside(self, job: Job, site: SiteId) -> bool:
        """Whether the jurisdiction of ``site`` is not known to be within the job's residency."""
        ...

    def is_too_large(self, job: Job, site: SiteId) -> bool:
        """Whether the job's parameters are known here to be more than the site's release can read."""
        ...

    def is_older(self, site: SiteId) -> bool:
        """Whether the site's release neither reads protected jobs nor sends ``AllowFetch``."""
        ...

    def region(self, site: SiteId) -> str:
        """The region in the certificate of ``site``; empty if the site is not known."""
        ...

    def name(self, site: SiteId) -> str:
        """The name of ``site``, for people."""
        ...

    def is_gone(self, site: SiteId) -> bool:
        """Whether the trust log has revoked or retired the site: it never comes back."""
        ...

    def seats(self) -> list[CommitteeCandidate]:
        """All known sites that are not gone, alive or not, including this site."""
        ...

    def is_metered(self, site: SiteId) -> bool:
        """Whether the site's traffic costs money."""
        ...

    def find_served(self, job: Job) -> ServedVersion | None:
        """What is known of the newest version that a push or another job has made of the model that ``job`` publishes.

        None if there is none.
        """
        ...

    def serves_named_rows(self, job: Job) -> bool:
        """Whether the newest version of the model that ``job`` publishes is known to take rows by name."""
        ...

    def metrics_of_start(self, job: Job) -> Metrics:
        """What ``job.start_job`` has reported of its model, if that had the same data set or name; else empty."""
        ...

    def may_have_forgotten(self, job: Job) -> bool:
        """Whether this site has lost some of its database since the job was submitted."""
        ...

    def substitute(self, job: Job, members: tuple[SiteId, ...], gone: SiteId) -> SiteId | None:
        """The living site that is best suited to replace ``gone``; None if there is none."""
        ...


class LivingSites(Mapping[SiteId, float]):
    """A live view for ``JobContext.alive``: most events look up a few sites, and must not pay for all."""

    def __init__(self, capacity: Callable[[SiteId], float | None], sites: Callable[[], Iterable[SiteId]]) -> None:
        """``capacity`` is None for a site that is not alive; ``sites`` returns all that may be, in order."""
        self._capacity, self._sites = capacity, sites

    def __getitem__(self, site: SiteId) -> float:
        """The capacity of a living site."""
        if (capacity := self._capacity(site)) is None:
            raise KeyError(site)
        return capacity

    def __iter__(self) -> Iterator[SiteId]:
        """The living sites."""
        return (site for site in self._sites() if self._capacity(site) is not None)

    def __len__(self) -> int:
        """Their number."""
        return sum(1 for _ in self)


class BlobListener(Protocol):
    """A part of a machine that waits for blobs."""

    def blob_arrived(self, digest: Digest, now: float, /) -> None:
        """The blob is complete on this site's disk."""
        ...

    def blob_missing(self, digest: Digest, now: float, /) -> None:
        """No source can deliver the blob just now."""
        ...


def seats_of(job: Job, context: JobContext) -> list[CommitteeCandidate]:
    """The known sites that may hold the job, alive or not."""
    return [seat for seat in context.seats() if context.may_hold(job, seat.site)]


def sources(first: Iterable[SiteId], alive: Mapping[SiteId, float], me: SiteId) -> tuple[SiteId, ...]:
    """Sites to fetch a job's blobs from: those of ``first`` that are alive, then all others alive."""
    return living_sources(chain(first, alive), alive, me)


def living_sources(sites: Iterable[SiteId], alive: Mapping[SiteId, float], me: SiteId) -> tuple[SiteId, ...]:
    """The first of ``sites`` that are alive, as many as a fetch takes."""
    found: dict[SiteId, None] = {}
    for site in sites:
        if site != me and site in alive:
            found[site] = None
        if len(found) == SOURCES_MAX:
            break
    return tuple(found)


class Outbox:
    """Collects the effects of a step, and remembers calls until their replies come."""

    def __init__(self, next_call: Callable[[], int], prefix: bytes) -> None:
        """``next_call`` gives numbers unique in this process, ``prefix`` names site and boot epoch."""
        self._next_call, self._prefix = next_call, prefix
        self._waiting: dict[int, Then] = {}
        self._effects: list[JobEffect] = []

    def number(self) -> int:
        """A number for a call or a piece of work."""
        return self._next_call()

    def operation(self) -> bytes:
        """An operation id that no other site, process or call ever uses (20 bytes)."""
        return self._prefix + self._next_call().to_bytes(8, "big")

    def emit(self, *effects: JobEffect) -> None:
        """Append to the effects of this step."""
        self._effects.extend(effects)

    def ask(self, site: SiteId, message: Call, timeout_s: float, then: Then) -> None:
        """Call ``site``; ``then(reply, now)`` takes the reply, or None if none came."""
        assert len(self._waiting) < CALLS_WAITING_MAX
        call = self._next_call()
        self._waiting[call] = then
        self._effects.append(Ask(call, site, message, timeout_s))

    def replied(self, call: int, reply: Reply | None, now: float) -> None:
        """Hand a reply to the part that asked; unknown calls are ignored (the part is gone)."""
        if (then := self._waiting.pop(call, None)) is not None:
            then(reply, now)

    @property
    def is_empty(self) -> bool:
        """Whether no effect waits to be taken."""
        return not self._effects

    def take(self) -> list[JobEffect]:
        """The effects of this step, in order; empties the outbox."""
        effects, self._effects = self._effects, []
        return effects


class JobEnv(NamedTuple):
    """What every part of a job's machine works with."""

    job: Job
    """The job, or a region's part of it."""
    me: SiteId
    outbox: Outbox
    context: JobContext
