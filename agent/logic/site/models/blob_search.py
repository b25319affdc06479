"""Chooses the members from which this site fetches a published file: a model, a job's code, or a release.

Theory of operation. The file's document names its *origin*, and members' records show who serves it. All sites that
want it sort themselves alike. The first few fetch from those *holders*, and each later one from some sites that are
two to eight times nearer to the front, which pass on chunks while they still fetch. So each site serves a few others
however many want the file, and the depth grows with the logarithm of their number. The sites in front may be gone, or
not fetch at all; so with each failed try, twice as many sites turn to the holders.

If no known holder has the file, the sites that want it divide the members among them and ask each once (``Have``).
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import filterfalse, islice
from random import Random

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import is_hidden
from agent.logic.membership.swim import Swim
from agent.logic.site.site_events_and_effects import AskSite, CallEnded, FetchBlob, PauseFetch, SiteEffect
from agent.wire.mesh_calls import Have, HaveReply
from agent.wire.residency_matching import is_within

SOURCES_MAX = 16
"""Sites from which one blob may be fetched. As many sites fetch from the origin, each a different part."""
PARENTS = 4
"""Sources of a site that is further back in the order; several, because some may be slow or gone."""
RETRY_S = 1.0
"""Time for the sites in front to hear of the file and begin to fetch it."""
ASKED_AT_ONCE_MAX = 16
"""Open ``Have`` calls of one search; each may need a handshake."""
ASK_TIMEOUT_S = 5.0
PAUSE_CHECK_S = 2.0
"""How often a metered site checks whether its fetches must pause. A timer would miss changes of the local time."""
RESUMED_MAX = 1000
"""Missing blobs for which the last asked member is remembered; the search for any other blob starts over."""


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
    tries: int = 0
    retry_at: float = NEVER
    sources: Sequence[SiteId] = ()
    """The sources of the last try."""
    has_tried_holders: bool = False
    unasked: deque[SiteId] = field(default_factory=deque)
    found: list[SiteId] = field(default_factory=list)
    """The asked sites that have the blob. The search goes on while all of them are metered."""
    open_calls: int = 0
    is_last_try: bool = False


class BlobSearch:
    """The running searches. Each ends with the ``BlobStored`` or ``BlobFailed`` of its last ``FetchBlob``."""

    def __init__(
        self, swim: Swim, identities: KnownIdentities, rng: Random, emit: Callable[[SiteEffect], None], ask: AskSite
    ) -> None:
        """``emit`` takes effects in order."""
        self._swim, self._identities, self._rng = swim, identities, rng
        self._emit, self._ask = emit, ask
        self._searches: dict[Digest, _Search] = {}
        self._asked: dict[Digest, _Asked] = {}
        self._pause_check_at = NEVER

    def fetch(self, digest: Digest, sites: Iterable[SiteId], bytes_max: int) -> None:
        """Fetch a blob from those of ``sites`` that are members, in this order but metered ones last."""
        members = self._swim.members()
        chosen = sorted(islice((site for site in sites if site in members), SOURCES_MAX), key=self._is_metered)
        sources = tuple((site, members[site].record.endpoint) for site in chosen)
        self._emit(FetchBlob(digest, sources, bytes_max, frozenset(filter(self._is_metered, chosen))))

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
            self._try(digest, search)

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
        self._searches.pop(digest, None)
        self._asked.pop(digest, None)

    def goes_on(self, digest: Digest, now: float) -> bool:
        """A fetch has failed; returns whether a search continues, so that nobody need be told."""
        search = self._searches.get(digest)
        if search is None or search.is_last_try:
            self._searches.pop(digest, None)
            return False
        if not search.has_tried_holders:
            search.retry_at = now + RETRY_S * self._rng.uniform(0.75, 1.25)
        elif not search.open_calls:
            self._ask_around(digest, search)
        return True

    def wake_at(self) -> float:
        """When the next try or check is due."""
        return min([self._pause_check_at, *(search.retry_at for search in self._searches.values())])

    def woke(self, now: float) -> None:
        """Pause the fetches whose hours have ended, and begin the tries that are due."""
        if now >= self._pause_check_at:
            for digest in [digest for digest, search in self._searches.items() if search.must_pause(now)]:
                del self._searches[digest]
                self._emit(PauseFetch(digest))
            self._pause_check_at = now + PAUSE_CHECK_S if self._searches else NEVER
        for digest, search in self._searches.items():
            if now >= search.retry_at:
                search.retry_at, search.tries = NEVER, search.tries + 1
                self._try(digest, search)

    # --- known holders, and the sites in front ---------------------------------------------------
    def _try(self, digest: Digest, search: _Search) -> None:
        leads, me = search.leads, self._swim.record.site
        if len(self._allowed(leads.residency)) < SOURCES_MAX:
            self._try_last(digest, search, self.likely_holders(leads))
            return
        found = self._asked[digest].holders if digest in self._asked else ()
        holders, origins = self._living(leads.holders()), self._living((*leads.origins, *found))
        if not (holders or origins):
            search.has_tried_holders = True
            self._ask_around(digest, search)
            return
        done = {*holders, *origins}
        line = [fetcher for fetcher in leads.fetchers if fetcher == me or fetcher not in done]
        rank = line.index(me) if me in line else 0
        sources = self._best(line[rank // 8 : rank // 2], PARENTS)
        if rank < max(SOURCES_MAX, PARENTS * len(holders)) << search.tries:
            search.has_tried_holders = True
            if len(holders) >= PARENTS:
                sources = self._best(holders, PARENTS)
            else:
                beside = self._living(line[:SOURCES_MAX]) if rank < SOURCES_MAX else sources
                sources = [*holders, *origins, *beside]
        if any(map(self._is_metered, sources)):  # offer the fetch a way to spare them
            sources = [*self._best(list(dict.fromkeys((*holders, *origins))), PARENTS), *sources]
        search.sources = list(dict.fromkeys(sources))
        self.fetch(digest, search.sources, search.bytes_max)

    def _try_last(self, digest: Digest, search: _Search, sources: Sequence[SiteId]) -> None:
        search.is_last_try = True
        self.fetch(digest, sources, search.bytes_max)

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
        if not search.open_calls:  # if nobody has it, this fetch gives the reason for the operator
            self._try_last(digest, search, search.found or search.sources)

    def _answered(self, digest: Digest, search: _Search, site: SiteId, _now: float, *, is_held: bool) -> None:
        search.open_calls -= 1
        if self._searches.get(digest) is not search or search.is_last_try:
            return
        if is_held:
            if digest in self._asked:
                self._asked[digest].holders.append(site)
            search.found.append(site)
        if any(not self._is_metered(holder) for holder in self._living(search.found)):
            self._try_last(digest, search, search.found[::-1])
        else:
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
