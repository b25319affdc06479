"""Chooses the members from which this site fetches a published file: a model, a job's code, or a release.

Theory of operation. The file's document names its *origin*, and members' records show who serves it. All sites that
want it sort themselves alike. The first few fetch from those *holders*, and the others from sites that pass on chunks
while they still fetch. So each site serves a few others however many want the file.

- For a large file, speed depends on bandwidth. The sites form a graph in which all upload (``swarm_graph.py``).
- For a small file, it depends on the number of hops and handshakes. Each site reads a few that are two to eight times
  nearer to the front, so the depth grows with the logarithm of their number.

The sites in front may be gone, or not fetch at all. So with each try that fails, and each time that a running fetch
gets no data, more sites turn to the holders. All sites fetch the files of a model in the same order, a few at a time.

If no known holder has the file, the sites that want it divide the members among them and ask each once (``Have``).
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse, islice
from random import Random

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.distribution.fetch_events import FetchNotice, NeedSources, SourceRole
from agent.logic.distribution.fetch_schedule import SHARED_CHUNKS_MIN
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.swim import Swim
from agent.logic.site.models.site_regions import Region, group_regions
from agent.logic.site.models.swarm_graph import HIDDEN, METERED, OPEN, Choice, Swarm, choose_sources, roles_of
from agent.logic.site.site_events_and_effects import AddSources, AskSite, CallEnded, FetchBlob, PauseFetch, SiteEffect
from agent.wire.limits import CHUNK_BYTES
from agent.wire.membership_records import SiteRecord
from agent.wire.mesh_calls import Have, HaveReply
from agent.wire.residency_matching import is_within

SOURCES_MAX = 16
"""Sites with which a fetch begins. As many sites fetch a small file from the origin."""
PARENTS = 4
"""Sources of a site that is further back in the order; several, because some may be slow or gone."""
RETRY_S = 1.0
"""Time for the sites in front to hear of the file and begin to fetch it."""
PATIENT_TRIES = 3
"""Tries for a large file, half as far apart, before more sites turn to the holders. Its manifest takes a few hops."""
WIDENING = 4
"""Then so many times more sites do with each try."""
WIDENINGS_MAX = 8
"""More than any cluster needs."""
DRY_SPELLS_BEFORE_ASKING = 3
"""After so many (about 12 s), a fetch that has tried the known holders looks for unknown ones."""
FILES_AT_ONCE_MIN, FILES_AT_ONCE_MAX, BYTES_AT_ONCE = 2, 24, 32 << 20
"""A second file keeps the links busy while the first waits for a source or the disk. More large files would only
lengthen the queues at every source; small ones need company to hide their round trips. As many again may be ending."""
FLOWING_AFTER_S = 5.0
"""A fetch that has neither failed nor run dry for so long is getting data."""
ASKED_AT_ONCE_MAX = 16
"""Open ``Have`` calls of one search; each may need a handshake."""
ASK_TIMEOUT_S = 5.0
PAUSE_CHECK_S = 2.0
"""How often a metered site checks whether its fetches must pause. A timer would miss changes of the local time."""
RESUMED_MAX = 1000
"""Missing blobs for which the last asked member is remembered; the search for any other blob starts over."""


class FileSet(Struct):
    """Files that are wanted together, such as the shards of a model."""

    name: bytes
    files: int
    bytes: int
    """Of all together; 0: unknown."""

    @property
    def files_at_once(self) -> int:
        """How many of them a site fetches at a time."""
        return min(max(FILES_AT_ONCE_MIN, BYTES_AT_ONCE * self.files // max(self.bytes, 1)), FILES_AT_ONCE_MAX)


class LocationHints(Struct):
    """What is known about the places of a file."""

    residency: tuple[str, ...]
    """Where sites may hold it."""
    origins: Sequence[SiteId] = ()
    """Sites that had it first; they may be outside of ``residency``."""
    holders: Callable[[], Sequence[SiteId]] = tuple
    """Sites that say that they use it."""
    fetchers: Sequence[SiteId] = ()
    """Sites that want the file, in an order on which they agree; empty: only this site."""
    guesses: Callable[[], Iterable[SiteId]] = tuple
    """Sites that are more likely to have it than others."""
    begun: int | None = None
    """How many of the first ``fetchers`` have had their turn in a rollout when this site has; None: all."""
    file_set: FileSet | None = None


def count_begun(waves: Iterable[Sequence[SiteId]], me: SiteId) -> int | None:
    """Return the number of sites up to the end of this site's wave; None if it is in none."""
    count = 0
    for wave in waves:
        count += len(wave)
        if me in wave:
            return count
    return None


@dataclass(slots=True)
class _Asked:
    """What the earlier searches for a blob have learned."""

    up_to: int
    """Position among the members at which the next search continues."""
    holders: deque[SiteId] = field(default_factory=lambda: deque(maxlen=PARENTS))
    """Sites that have the blob, but from which the fetch failed. They are tried again while the search goes on."""


@dataclass(slots=True)
class _Search:
    leads: LocationHints
    bytes_max: int
    must_pause: Callable[[float], bool]
    is_queued: bool = True
    """It waits for other files of its set."""
    is_fetching: bool = False
    is_ending: bool = False
    """Its fetch is nearly done, and leaves its place to the next file."""
    troubled_at: float = -NEVER
    """When its fetch last failed or ran dry."""
    tries: int = 0
    retry_at: float = NEVER
    sources: Sequence[SiteId] = ()
    """The sources of the last try, and the last ones that were added to it."""
    has_tried_holders: bool = False
    unasked: deque[SiteId] = field(default_factory=deque)
    found: list[SiteId] = field(default_factory=list)
    """The asked sites that have the blob. The search goes on while all of them are metered."""
    open_calls: int = 0
    is_last_try: bool = False

    @property
    def is_large(self) -> bool:
        """Whether the file may be so large that sites divide it among them."""
        size = self.leads.file_set.bytes if self.leads.file_set else 0
        return min(size or self.bytes_max, self.bytes_max) > (SHARED_CHUNKS_MIN - 1) * CHUNK_BYTES


class BlobSearch:
    """The running searches. Each ends with the ``BlobStored`` or ``BlobFailed`` of its last ``FetchBlob``."""

    def __init__(
        self,
        swim: Swim,
        identities: KnownIdentities,
        rng: Random,
        emit: Callable[[SiteEffect], None],
        ask: AskSite,
        region: str = "",
    ) -> None:
        """``emit`` takes effects in order. ``region``: this site's label."""
        self._region = region
        self._swim, self._identities, self._rng = swim, identities, rng
        self._emit, self._ask = emit, ask
        self._searches: dict[Digest, _Search] = {}
        self._asked: dict[Digest, _Asked] = {}
        self._pause_check_at = NEVER

    def fetch(self, digest: Digest, sites: Iterable[SiteId], bytes_max: int) -> None:
        """Fetch a blob from those of ``sites`` that are members, in this order but metered ones last."""
        self._emit(self._order(digest, sites, bytes_max, {}))

    def _order(
        self, digest: Digest, sites: Iterable[SiteId], bytes_max: int, roles: Mapping[SiteId, SourceRole]
    ) -> FetchBlob:
        members = self._swim.members()
        chosen = sorted(islice((site for site in sites if site in members), SOURCES_MAX), key=self._is_metered)
        sources = tuple((site, members[site].record.endpoint) for site in chosen)
        metered = frozenset(filter(self._is_metered, chosen))
        return FetchBlob(
            digest, sources, bytes_max, metered, tuple((site, roles[site]) for site in chosen if site in roles)
        )

    def find(
        self,
        digest: Digest,
        leads: LocationHints,
        bytes_max: int,
        must_pause: Callable[[float], bool] = lambda _: False,
    ) -> None:
        """Fetch a blob from wherever it is. At a metered site, the search fails as soon as ``must_pause(now)``."""
        if digest not in self._searches:
            search = self._searches[digest] = _Search(leads, bytes_max, must_pause)
            if self._swim.is_metered:
                self._pause_check_at = 0.0
            self._begin_queued(search)

    def cancel(self, digests: Iterable[Digest]) -> None:
        """End these searches and their fetches. The chunks that have arrived stay."""
        ended = {digest: self._searches.pop(digest) for digest in digests if digest in self._searches}
        for digest in ended:
            self._emit(PauseFetch(digest))
        for search in ended.values():
            self._begin_queued(search)

    def is_running(self, digest: Digest) -> bool:
        """Whether a blob is being sought or fetched."""
        return digest in self._searches

    def likely_holders(self, leads: LocationHints) -> list[SiteId]:
        """``SOURCES_MAX`` living members that may have the file, the most likely first."""
        allowed = self._allowed(leads.residency)
        anybody = self._rng.sample(allowed, min(len(allowed), SOURCES_MAX))
        holders = self._best(leads.holders(), SOURCES_MAX)
        likely = (*holders, *leads.origins, *self._guesses(leads), *anybody)
        return self._living(dict.fromkeys(likely))[:SOURCES_MAX]

    def ask_if_held(self, site: SiteId, digest: Digest, then: Callable[..., None]) -> None:
        """Ask a member whether it has the complete blob.

        ``then(now, is_held=...)`` follows, with False if the member is silent.
        """

        def answered(ended: CallEnded, now: float) -> None:
            then(now, is_held=ended.reply == HaveReply((True,)))

        endpoint = self._swim.members()[site].record.endpoint
        self._ask(site, endpoint, Have((digest,)), ASK_TIMEOUT_S, answered)

    def stored(self, digest: Digest) -> None:
        """The blob is complete."""
        self._asked.pop(digest, None)
        self._end(digest)

    def goes_on(self, digest: Digest, now: float) -> bool:
        """A fetch has failed; returns whether a search continues, so that nobody need be told."""
        search = self._searches.get(digest)
        if search is None or search.is_last_try:
            self._end(digest)
            return False
        search.is_fetching, search.troubled_at = False, now
        if not search.has_tried_holders:
            pause_s = RETRY_S / 2 if search.is_large and search.tries < PATIENT_TRIES else RETRY_S
            search.retry_at = now + pause_s * self._rng.uniform(0.75, 1.25)
        elif not search.open_calls:
            self._ask_around(digest, search)
        return True

    def noticed(self, digest: Digest, notice: FetchNotice, now: float) -> None:
        """Give further sources to a running fetch, or begin the next file of its set."""
        search = self._searches.get(digest)
        if search is None or not search.is_fetching:
            return
        if isinstance(notice, NeedSources):
            self._add_sources(digest, search, notice.dry_spells, now)
        else:
            search.is_ending = True
            self._begin_queued(search)

    def _add_sources(self, digest: Digest, search: _Search, dry_spells: int, now: float) -> None:
        if dry_spells:
            search.troubled_at = now
        if self._is_cluster_small(search):
            essential = self.likely_holders(search.leads)
            choice = Choice(essential, [], self._roles_among_few(search, essential), has_seeds=True)
        else:
            widenings = 0 if self._is_set_flowing(search, now) else dry_spells - 1
            choice = self._choose_in_swarm(digest, search, widenings)
        others = choice.neighbors + self._rng.sample(choice.spares, min(len(choice.spares), SOURCES_MAX))
        fresh = [site for site in dict.fromkeys(others) if site not in search.sources][: PARENTS if dry_spells else 1]
        added = [*choice.essential, *fresh]
        search.has_tried_holders |= choice.has_seeds
        search.sources = list(dict.fromkeys((*added, *search.sources)))[: 2 * SOURCES_MAX]
        if added:
            self._emit(AddSources(self._order(digest, added, search.bytes_max, choice.roles)))
        is_lost = dry_spells >= DRY_SPELLS_BEFORE_ASKING and search.has_tried_holders
        if is_lost and not (search.is_last_try or search.open_calls):
            self._ask_around(digest, search)

    def wake_at(self) -> float:
        """When the next try or check is due."""
        return min([self._pause_check_at, *(search.retry_at for search in self._searches.values())])

    def woke(self, now: float) -> None:
        """Pause the fetches whose hours have ended, and begin the tries that are due."""
        if now >= self._pause_check_at:
            self.cancel([digest for digest, search in self._searches.items() if search.must_pause(now)])
            self._pause_check_at = now + PAUSE_CHECK_S if self._searches else NEVER
        for digest, search in self._searches.items():
            if now >= search.retry_at:
                search.retry_at = NEVER
                search.tries += not self._is_set_flowing(search, now)
                self._try(digest, search)

    # --- the files of one set --------------------------------------------------------------------
    def _end(self, digest: Digest) -> None:
        if (search := self._searches.pop(digest, None)) is not None:
            self._begin_queued(search)

    def _of_same_set(self, search: _Search) -> dict[Digest, _Search]:
        files = search.leads.file_set
        found = self._searches.items()
        return {
            digest: other for digest, other in found if other is search or (files and other.leads.file_set == files)
        }

    def _begin_queued(self, search: _Search) -> None:
        """Begin the next searches of the set to which a new or ended one belongs."""
        searches, files = self._of_same_set(search), search.leads.file_set
        queued = [digest for digest, other in searches.items() if other.is_queued]
        at_once = files.files_at_once if files else 1
        ending = min(sum(other.is_ending for other in searches.values()), at_once)
        free = at_once + ending - (len(searches) - len(queued))
        for digest in queued[: max(free, 0)]:
            searches[digest].is_queued = False
            self._try(digest, searches[digest])

    def _is_set_flowing(self, search: _Search, now: float) -> bool:
        """Whether another file of the set is arriving, so that the sites in front are just not at this one yet."""
        others = (other for other in self._of_same_set(search).values() if other is not search)
        return any(other.is_fetching and other.troubled_at < now - FLOWING_AFTER_S for other in others)

    # --- known holders, and the sites in front ---------------------------------------------------
    def _try(self, digest: Digest, search: _Search) -> None:
        if self._is_cluster_small(search):
            search.is_last_try, sources = True, self.likely_holders(search.leads)
            self._start(digest, search, sources, self._roles_among_few(search, sources))
        elif not self._seeds(digest, search):
            search.has_tried_holders = True
            self._ask_around(digest, search)
        else:
            if search.is_large:
                choice = self._choose_in_swarm(digest, search, search.tries - PATIENT_TRIES)
            else:
                choice = self._choose_in_tree(digest, search)
            search.has_tried_holders = choice.has_seeds
            search.sources = [*choice.essential, *choice.neighbors]
            self._start(digest, search, search.sources, choice.roles)

    def _is_cluster_small(self, search: _Search) -> bool:
        """Whether all members that may have the file can be sources."""
        return len(self._allowed(search.leads.residency)) < SOURCES_MAX

    def _origins(self, digest: Digest, search: _Search) -> list[SiteId]:
        found = self._asked[digest].holders if digest in self._asked else ()
        return self._living((*search.leads.origins, *found))

    def _seeds(self, digest: Digest, search: _Search) -> list[SiteId]:
        """The living sites that should have the whole file."""
        return list(dict.fromkeys((*self._origins(digest, search), *self._living(search.leads.holders()))))

    def _choose_in_tree(self, digest: Digest, search: _Search) -> Choice:
        leads, me = search.leads, self._swim.record.site
        holders, origins = self._living(leads.holders()), self._origins(digest, search)
        done = {*holders, *origins}
        line = [fetcher for fetcher in leads.fetchers if fetcher == me or fetcher not in done]
        rank = line.index(me) if me in line else 0
        sources = self._best(line[rank // 8 : rank // 2], PARENTS)
        is_in_front = rank < max(SOURCES_MAX, PARENTS * len(holders)) << search.tries
        if is_in_front and len(holders) >= PARENTS:
            sources = self._best(holders, PARENTS)
        elif is_in_front:
            beside = self._living(line[:SOURCES_MAX]) if rank < SOURCES_MAX else sources
            sources = [*holders, *origins, *beside]
        if any(map(self._is_metered, sources)):  # offer the fetch a way to spare them
            sources = [*self._best(list(dict.fromkeys((*holders, *origins))), PARENTS), *sources]
        return Choice(list(dict.fromkeys(sources)), [], {}, is_in_front)

    def _choose_in_swarm(self, digest: Digest, search: _Search, widenings: int) -> Choice:
        swarm = self._swarm(search.leads, self._seeds(digest, search))
        return choose_sources(swarm, WIDENING ** min(max(widenings, 0), WIDENINGS_MAX), self._best, self._rng)

    def _roles_among_few(self, search: _Search, sources: Sequence[SiteId]) -> dict[SiteId, SourceRole]:
        if not search.is_large:
            return {}
        leads = search.leads
        swarm = self._swarm(leads, self._living(dict.fromkeys((*leads.origins, *leads.holders()))), sources)
        partners = [site for site in swarm.fetchers if site == swarm.me or not self._is_metered(site)]
        return roles_of(sources, partners, swarm)

    def _swarm(self, leads: LocationHints, seeds: Sequence[SiteId], others: Sequence[SiteId] = ()) -> Swarm:
        fetchers = self._fetching(leads, seeds)
        regions = self._regions(dict.fromkeys((*seeds, *fetchers, *others)))
        costs = {site: self._cost(site) for site in regions}
        return Swarm(self._swim.record.site, fetchers, seeds, regions, costs, self._swim.distance_s)

    def _fetching(self, leads: LocationHints, seeds: Sequence[SiteId]) -> list[SiteId]:
        """This site and the living others that fetch the file by now, in their order."""
        me, begun = self._swim.record.site, leads.fetchers[: leads.begun]
        wanting = {me, *self._living(begun)}.difference(seeds)
        return [site for site in dict.fromkeys((*begun, me)) if site in wanting]

    def _record(self, site: SiteId) -> SiteRecord:
        return self._swim.record if site == self._swim.record.site else self._swim.members()[site].record

    def _regions(self, sites: Iterable[SiteId]) -> dict[SiteId, Region]:
        def label(site: SiteId) -> str:
            identity = self._identities.get(site)
            return identity.claims.region if identity and site != self._swim.record.site else self._region

        return group_regions((site, label(site), self._record(site).coordinate) for site in sites)

    def _cost(self, site: SiteId) -> int:
        record = self._record(site)
        return METERED if record.is_metered else HIDDEN if is_hidden(record) else OPEN

    def _try_last(self, digest: Digest, search: _Search, sources: Sequence[SiteId]) -> None:
        search.is_last_try = True
        self._start(digest, search, sources, {})

    def _start(
        self, digest: Digest, search: _Search, sources: Sequence[SiteId], roles: Mapping[SiteId, SourceRole]
    ) -> None:
        search.is_fetching = True
        self._emit(self._order(digest, sources, search.bytes_max, roles))

    def _best(self, sites: Sequence[SiteId], count: int) -> list[SiteId]:
        """Return the sites that are cheapest to reach in a random sample, so that no site is everybody's choice."""
        members = self._swim.members()

        def cost(site: SiteId) -> tuple[bool, bool, float]:
            record, distance_s = members[site].record, self._swim.distance_s(site)
            return record.is_metered, is_hidden(record), NEVER if distance_s is None else distance_s

        living = self._living(sites)
        sample = []
        for group in (list(filterfalse(self._is_metered, living)), list(filter(self._is_metered, living))):
            sample += self._rng.sample(group, min(len(group), 2 * count))
        return sorted(sample, key=cost)[:count]

    def _is_metered(self, site: SiteId) -> bool:
        return self._swim.members()[site].record.is_metered

    # --- asking members --------------------------------------------------------------------------
    def _ask_around(self, digest: Digest, search: _Search) -> None:
        """Ask the likely holders and this site's share of the members; later searches ask only the next few."""
        leads, me = search.leads, self._swim.record.site
        members, sharing = sorted(self._allowed(leads.residency)), len(leads.fetchers) or 1
        asked, count = self._asked.get(digest), SOURCES_MAX
        if asked is None:
            rank = leads.fetchers.index(me) if me in leads.fetchers else 0
            asked = _Asked(rank * len(members) // sharing)
            count = max(PARENTS, 2 * len(members) // sharing)  # twice: views differ, and sites die
            if len(self._asked) < RESUMED_MAX:
                self._asked[digest] = asked
        first, asked.up_to = asked.up_to, asked.up_to + count
        share = (members[(first + at) % len(members)] for at in range(min(count, len(members))))
        likely = (*leads.origins, *self._best(leads.holders(), PARENTS), *self._guesses(leads))
        search.unasked = deque(site for site in dict.fromkeys((*likely, *share)) if site not in asked.holders)
        self._ask_next(digest, search)

    def _ask_next(self, digest: Digest, search: _Search) -> None:
        """Ask two more sites for each site that lacks the blob.

        The search starts small, as one of the first often has it.
        """
        most = min(search.open_calls + 2, ASKED_AT_ONCE_MAX)
        while search.unasked and search.open_calls < most:
            for site in self._living([search.unasked.popleft()]):
                search.open_calls += 1
                self.ask_if_held(site, digest, partial(self._answered, digest, search, site))
        if not (
            search.open_calls or search.is_fetching
        ):  # if nobody has it, this fetch gives the reason for the operator
            self._try_last(digest, search, search.found or search.sources)

    def _answered(self, digest: Digest, search: _Search, site: SiteId, _now: float, *, is_held: bool) -> None:
        search.open_calls -= 1
        if self._searches.get(digest) is not search or search.is_last_try:
            return
        if is_held and site not in search.found:
            if digest in self._asked:
                self._asked[digest].holders.append(site)
            search.found.append(site)
        if any(not self._is_metered(holder) for holder in self._living(search.found)) and not search.is_fetching:
            self._try_last(digest, search, search.found[::-1])
        else:
            if is_held and search.is_fetching:  # it may be the source that has run dry, so the search goes on
                self._emit(AddSources(self._order(digest, [site], search.bytes_max, {})))
            if search.found:  # one metered holder is enough
                search.unasked = deque(filterfalse(self._is_metered, self._living(search.unasked)))
            self._ask_next(digest, search)

    def _guesses(self, leads: LocationHints) -> list[SiteId]:
        # Whoever admits sites usually has the admin key too, and publishes there.
        return [
            *self._best(list(dict.fromkeys(leads.guesses())), PARENTS),
            *self._best(self._identities.issuer_sites(), PARENTS),
        ]

    def _living(self, sites: Iterable[SiteId]) -> list[SiteId]:
        members = self._swim.members()
        return [site for site in sites if site in members and members[site].state in REACHABLE]

    def _allowed(self, residency: tuple[str, ...]) -> list[SiteId]:
        """The living members that may hold a blob with this label."""
        living = [site for site, member in self._swim.members().items() if member.state == "alive"]
        if not residency:
            return living
        groups, identity_of = self._identities.groups, self._identities.get
        return [
            site
            for site in living
            if (one := identity_of(site)) and is_within(one.claims.jurisdiction, residency, groups)
        ]
