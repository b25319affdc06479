"""Chooses the homes of a site that calls or gossip do not reach.

It takes the two nearest relays that may carry its traffic, in different regions if it can. A home is kept until it
fails, or until another one has been clearly better for a minute or more, because each move changes the site's record.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.gossip_paths import GossipPaths
from agent.logic.membership.member_addresses import is_hidden
from agent.wire.limits import HOMES_MAX
from agent.wire.membership_records import SiteRecord

MOVE_SHARE, MOVE_GAIN_S, MOVE_AFTER_S = 0.7, 0.005, 60.0
"""Another relay replaces a home if its round trip stays below this share of the home's, and shorter by this much."""
MOVE_SPREAD_S: Final = 20.0
"""In a large fleet a move waits up to this much longer per relay, because every site has to process every move."""
RETRY_MIN_S, RETRY_MAX_S, HOMELESS_RETRY_MAX_S = 0.4, 60.0, 4.0
"""First and longest pause before a relay is tried again. It is random, because all guests lose a home at once. A site
without a living home must be back before the others suspect it (``Settings.settle_s``)."""
METERED_PAUSE_FACTOR: Final = 15.0
"""The longest pauses of a site on a metered link are so much longer, because each attempt costs money."""
KEEP_S: Final = 60.0
"""How long homes are kept after UDP seemed blocked. Otherwise a lossy link would keep changing the record."""
SILENT_S: Final = 6.0
"""The connection to a home that stays suspect for so long is made anew: a proxy keeps a dead one open."""
STABLE_S: Final = 10.0
"""A connection that ends sooner counts as a failed attempt."""
NEAREST, ELSEWHERE = 8, 4
"""If there are more relays, only the ``NEAREST`` best are watched, and ``ELSEWHERE`` more in other regions.

Other regions are those that differ from the best relay's region.
"""
READ_ALL_S, READ_ALL_SOON_S = 0.1, 0.005
"""Pause per relay before all relays are compared again, so that the cost is the same in any fleet.

``READ_ALL_SOON_S`` applies while too few of the watched relays are usable.
"""


class HomeRelayCandidate(Struct):
    """A member that can be a home."""

    site: SiteId
    region: str
    rtt_s: float
    is_alive: bool
    """False while it is suspected or gone."""
    is_public: bool
    """It has an address that is not private, so more sites can call it."""
    may_carry: bool
    """Residency lets it relay this site's connections; any home may carry gossip."""

    @property
    def drawbacks(self) -> tuple[bool, bool]:
        """What counts before the round trip; less is better."""
        return not self.is_public, not self.may_carry


Candidates = Callable[[Collection[SiteId] | None], Sequence[HomeRelayCandidate]]
"""Returns the candidates among some members; None: among all."""


class _Failure(NamedTuple):
    at: float
    pause_s: float
    share: float
    """The random part of the pause that is waited."""


class HomeRelaySelection:
    """The homes that one site wants."""

    def __init__(self, rng: Rng, *, is_metered: bool) -> None:
        """Start without homes."""
        self._rng = rng
        self._factor = METERED_PAUSE_FACTOR if is_metered else 1.0
        self._chosen: dict[SiteId, float] = {}
        """The homes, and when each was chosen."""
        self._retries: dict[SiteId, _Failure] = {}
        self._silent_since: dict[SiteId, float] = {}
        self._better_since, self._blocked_at = NEVER, -NEVER
        self._move_share = rng.random()
        self._watched: tuple[SiteId, ...] = ()
        self._read_all_at, self._count = -NEVER, 0
        """When all candidates were read, and how many there were."""
        self.wake_at = NEVER
        """When ``choose`` may give another result for the same candidates."""

    def failed(self, site: SiteId, now: float) -> None:
        """The connection to a home has ended, or could not be made."""
        was_stable = now - self._chosen.pop(site, now) >= STABLE_S
        last = None if was_stable else self._retries.get(site)
        pause_s = Backoff(RETRY_MIN_S, RETRY_MAX_S * self._factor).next_s(0.0 if last is None else last.pause_s)
        self._retries[site] = _Failure(now, pause_s, self._rng.uniform(0.25, 1.0))

    def retry_now(self) -> None:
        """Forget all failures, because this site's network has changed."""
        self._retries.clear()

    def update(
        self, record: SiteRecord, paths: GossipPaths, candidates: Candidates, connected: Collection[SiteId], now: float
    ) -> tuple[tuple[SiteId, ...], tuple[SiteId, ...]]:
        """The relays to be connected to now, and the homes for this site's ``record``."""
        if paths.is_udp_blocked(now):
            self._blocked_at = now
        needs_homes = is_hidden(record) or now < self._blocked_at + KEEP_S or paths.lacks_ipv4()
        chosen = self.choose(self._shortlist(candidates, now) if needs_homes else (), connected, now)
        homes = tuple(sorted(site for site in chosen if site in connected))
        # While no home answers, the record keeps the last ones: the site probably returns to them.
        return chosen, record.homes if needs_homes and not homes else homes

    def _shortlist(self, candidates: Candidates, now: float) -> Sequence[HomeRelayCandidate]:
        """All candidates in a small fleet; in a large one the homes and the best others."""
        if self._count > NEAREST + ELSEWHERE:
            watched = candidates(self._watched)
            usable = sum(candidate.is_alive and candidate.site not in self._retries for candidate in watched)
            pause_s = READ_ALL_S if usable > HOMES_MAX else READ_ALL_SOON_S
            if now < self._read_all_at + pause_s * self._count:
                return watched
        found = candidates(None)
        self._read_all_at, self._count = now, len(found)
        if len(found) <= NEAREST + ELSEWHERE:
            return found
        ranked = sorted(
            self._rng.sample(found, len(found)),
            key=lambda candidate: (not candidate.is_alive, candidate.site in self._retries, _badness(candidate)),
        )
        elsewhere = [candidate for candidate in ranked[NEAREST:] if candidate.region != ranked[0].region]
        best = (candidate.site for candidate in (*ranked[:NEAREST], *elsewhere[:ELSEWHERE]))
        self._watched = tuple(dict.fromkeys((*self._chosen, *best)))
        return candidates(self._watched)

    def choose(
        self, candidates: Sequence[HomeRelayCandidate], connected: Collection[SiteId], now: float
    ) -> tuple[SiteId, ...]:
        """The relays to be connected to now: the homes, and perhaps a better one that is being tried."""
        known = {candidate.site: candidate for candidate in candidates}
        self._retries = {site: failure for site, failure in self._retries.items() if site in known}
        self._leave_silent([site for site in connected if site in known and not known[site].is_alive], now)
        homes = [known[site] for site in self._chosen if site in known]
        retries = self._pending_retries(self._longest_pause_s(candidates, homes, connected), now)
        ready = [candidate for candidate in candidates if candidate.site not in retries]
        self._adjust_homes(homes, ready, connected, now)
        self._chosen = {home.site: self._chosen.get(home.site, now) for home in homes}
        self.wake_at = min([self._moves_at(), *retries.values()])
        return tuple(self._chosen)

    def _longest_pause_s(
        self,
        candidates: Sequence[HomeRelayCandidate],
        homes: Sequence[HomeRelayCandidate],
        connected: Collection[SiteId],
    ) -> float:
        """Return the limit of the pause after a failure; only a site without a home has one."""
        has_home = any(home.is_alive and home.is_public and home.site in connected for home in homes)
        is_lan = not any(candidate.is_public for candidate in candidates)
        if has_home or (is_lan and connected):
            return NEVER
        return HOMELESS_RETRY_MAX_S * self._factor

    def _pending_retries(self, pause_s_max: float, now: float) -> dict[SiteId, float]:
        """Return when each relay that is still paused may be tried again."""
        retries = {}
        for site, failure in self._retries.items():
            retry_at = failure.at + min(failure.pause_s, pause_s_max) * failure.share
            if retry_at > now:
                retries[site] = retry_at
        return retries

    def _adjust_homes(
        self,
        homes: list[HomeRelayCandidate],
        ready: Sequence[HomeRelayCandidate],
        connected: Collection[SiteId],
        now: float,
    ) -> None:
        """Fill up ``homes``. Once all are connected, add a better one to try, or drop the one that it replaces."""
        if len(homes) < HOMES_MAX:  # sites that know no distances yet must not all take the same
            ready = self._rng.sample(ready, len(ready))
        while len(homes) < HOMES_MAX and (best := _best(ready, homes)) is not None:
            homes.append(best)
        if len(homes) < HOMES_MAX or not all(home.site in connected for home in homes):
            self._better_since = NEVER
        elif len(homes) > HOMES_MAX:
            homes.remove(max(homes[:HOMES_MAX], key=_badness))
        elif (better := self._better(homes, ready, now)) is not None:
            homes.append(better)  # the worst one is kept meanwhile, because this one may refuse

    def _moves_at(self) -> float:
        unwatched = max(0, self._count - NEAREST - ELSEWHERE)
        return self._better_since + MOVE_AFTER_S + self._move_share * MOVE_SPREAD_S * unwatched

    def _leave_silent(self, silent: Sequence[SiteId], now: float) -> None:
        self._silent_since = {site: self._silent_since.get(site, now) for site in silent}
        for site, since in self._silent_since.items():
            if site in self._chosen and now >= max(since, self._chosen[site]) + SILENT_S:
                self.failed(site, now)

    def _better(
        self, homes: Sequence[HomeRelayCandidate], ready: Sequence[HomeRelayCandidate], now: float
    ) -> HomeRelayCandidate | None:
        """The relay that is to replace the worst home now."""
        worst = max(homes, key=_badness)
        kept = [home for home in homes if home != worst]
        best = _best([candidate for candidate in ready if candidate.is_alive], kept)
        if best is None or best == worst or not _is_clearly_better(best, worst, kept):
            self._better_since = NEVER
            return None
        self._better_since = min(self._better_since, now)
        is_urgent = best.drawbacks != worst.drawbacks and best.site not in self._retries
        if not is_urgent and now < self._moves_at():
            return None
        self._better_since = NEVER
        return best


def _badness(one: HomeRelayCandidate) -> tuple[tuple[bool, bool], float]:
    return one.drawbacks, one.rtt_s


def _rank(one: HomeRelayCandidate, homes: Sequence[HomeRelayCandidate]) -> tuple[bool, ...]:
    return *one.drawbacks, any(home.region == one.region for home in homes)


def _best(ready: Sequence[HomeRelayCandidate], homes: Sequence[HomeRelayCandidate]) -> HomeRelayCandidate | None:
    return min(
        (candidate for candidate in ready if candidate not in homes),
        key=lambda candidate: (not candidate.is_alive, _rank(candidate, homes), candidate.rtt_s),
        default=None,
    )


def _is_clearly_better(one: HomeRelayCandidate, home: HomeRelayCandidate, kept: Sequence[HomeRelayCandidate]) -> bool:
    if _rank(one, kept) != _rank(home, kept):
        return _rank(one, kept) < _rank(home, kept)
    return one.rtt_s < min(MOVE_SHARE * home.rtt_s, home.rtt_s - MOVE_GAIN_S)
