"""Decides when to run a state sync (anti-entropy), and with which member.

A sync repairs what gossip missed. One runs at start (repeated until it succeeds), then periodically
with a random member, and when there is a reason: an unknown member, a digest that differs, a member
that answers only over TCP. The number of open syncs, their rate and the rate per member are limited,
and each kind has its own random delay.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.cpu_shortage import CpuShortage
from agent.logic.membership.events import CATALOG_DIFFERS, PERIODIC, VIEWS_DIFFER
from agent.logic.membership.settings import DISTANT_SYNC_S, Settings

PARTNERS_MAX = 3
"""Members tried for one periodic sync; some may have a sync with us open or recent."""
REPEAT_S = (1.0, 2.0)
"""Delay after a failed periodic sync, in addition to its timeout."""
REPAIR_JOIN_S = (0.8, 2.5)
"""Delay of the first periodic sync after the join; it finds sites that joined at the same time."""
JOIN_AFTER_MEETING_S = (0.3, 0.6)
"""Delay after which a site that others have contacted starts its own sync to join, unless one has
succeeded by then."""
LOOK_UP_AFTER_S = (0.0, 0.02)
"""Delay after an unknown member is mentioned; if several join at once, one sync then brings them
all."""
LOOK_UP_SPACING_S = 0.1
"""Least time between two such syncs, because each needs a TLS handshake."""
FAILED_MAX = 16
"""Members whose last sync failed. One is tried again with each periodic sync, because the operator is shown its port as
blocked until a sync succeeds, and chance may not choose it for hours."""

CATALOG_TARGET_SPACING_S = 0.5
"""Least time between two syncs with one member when catalogs differ."""
DIGESTS_TRIED_MAX = 64
"""Catalog digests whose back-off is remembered."""

RUMORS_TAKE_S = (2.0, 4.0)
"""Delay of a sync that rumors under way may make needless."""
BULK = 16
"""If one sync brings this many statements, rumors cannot keep up, and other members will have more news."""
CATCH_UP_S = (0.5, 1.5)
"""Delay of the next sync after a sync that brought ``BULK`` statements."""


@dataclass(slots=True)
class _Target:
    started_at: float
    is_open: bool


class SyncPlan:
    """Keeps track of open syncs, and starts new ones."""

    def __init__(
        self,
        settings: Settings,
        rng: Rng,
        ask: Callable[[SiteId, str], None],
        now: float,
        cpu: CpuShortage | None = None,
    ) -> None:
        """``ask(site, reason)`` emits the effect that starts a sync."""
        self._settings, self._rng, self._ask = settings, rng, ask
        self._targets: dict[SiteId, _Target] = {}
        self.has_joined = False
        """Whether a sync has succeeded since the start."""
        self._periodic_at = self._distant_at = now
        self._is_brought_forward = False
        self._look_up_at, self._look_up_free_at = NEVER, now
        self._look_up_with: SiteId | None = None
        self._periodic_with: SiteId | None = None
        self._failed: deque[SiteId] = deque(maxlen=FAILED_MAX)
        self._retried_with: SiteId | None = None
        self._retry_at, self._retry_pause_s = now, 0.0
        """With distant members, failed syncs are repeated with growing pauses."""
        self._cpu = cpu or CpuShortage(now)
        self._budget, self._budget_at = float(settings.sync_burst), now
        self._catalog_at = NEVER
        self._catalog_of: tuple[SiteId, bytes] | None = None
        """The member for the scheduled catalog sync, and that member's digest."""
        self._tried: dict[bytes, tuple[float, float]] = {}
        """For digests that a sync has not made ours: when to try again, and the pause after that."""
        self._repair_at, self._repair_free_at, self._repair_pause_s = NEVER, now, RUMORS_TAKE_S[0]

    def start_with_silent(self, site: SiteId, reason: str, now: float) -> bool:
        """Sync with a member that may not answer; these use at most half of the open syncs and of the budget.

        A site that is short of CPU starts none, because the silence is probably its own fault.
        """
        return (
            self._count_open(now) < self._settings.syncs_max // 2
            and not (self.has_joined and self._cpu.is_short(now))
            and self._refill(now) > self._settings.sync_burst / 2
            and self.start(site, reason, now)
        )

    def start(self, site: SiteId, reason: str, now: float, spacing_s: float | None = None) -> bool:
        """Start a sync now, unless too many are open or were started, or this member had one recently."""
        if self._count_open(now) >= self._settings.syncs_max or self._refill(now) < 1:
            return False
        spacing = self._settings.sync_spacing_s if spacing_s is None else spacing_s
        target = self._targets.get(site)
        if target is not None and (target.is_open or now - target.started_at < spacing):
            return False
        self._targets[site] = _Target(now, is_open=True)
        self._budget -= 1
        self._ask(site, reason)
        return True

    def _refill(self, now: float) -> float:
        refill_s = self._settings.sync_refill_s * self._cpu.patience(now)
        gained = max(0.0, now - self._budget_at) / refill_s
        self._budget, self._budget_at = min(self._settings.sync_burst, self._budget + gained), now
        return self._budget

    def ended(self, site: SiteId, *, succeeded: bool, now: float) -> None:
        """A sync has ended; the first successful one is the join."""
        if (target := self._targets.get(site)) is not None:
            target.is_open = False
        if site in self._failed:
            self._failed.remove(site)
        if not succeeded:
            self._failed.append(site)
        if site == self._retried_with:
            self._retried_with = None
            if succeeded and self._failed:  # they probably failed in the same outage
                self._retry_at, self._retry_pause_s = now, 0.0
                self._periodic_at = min(self._periodic_at, now + self._rng.uniform(*REPEAT_S))
        if site == self._periodic_with:
            self._periodic_with = None
            if not succeeded and self.has_joined:
                # Sync with another member soon, because gossip alone leaves gaps.
                self._periodic_at = min(self._periodic_at, now + self._rng.uniform(*REPEAT_S))
        if succeeded and not self.has_joined:
            self.has_joined = True
            self._periodic_at = now + self._rng.uniform(*REPAIR_JOIN_S)

    def _count_open(self, now: float) -> int:
        """Remove timed-out entries, and count the open syncs."""
        timeout_s = self._settings.sync_timeout_s
        self._targets = {site: target for site, target in self._targets.items() if now - target.started_at < timeout_s}
        return sum(target.is_open for target in self._targets.values())

    # --- join ------------------------------------------------------------------------------------
    @property
    def wake_at(self) -> float:
        """When a ``run_*`` method is due."""
        return min(self._periodic_at, self._look_up_at, self._catalog_at, self._repair_at)

    def join_now(self, now: float) -> None:
        """Members became known before the first sync: start it at once."""
        if not self.has_joined:
            self._periodic_at = min(self._periodic_at, now)

    def members_introduced(self, now: float) -> None:
        """Members became known by a sync: unless that is our join, start one soon.

        It does not start at once. The members often come with the reply to our own call, whose end
        is reported a moment later, and a site that many others contact must not call each of them
        back.
        """
        if not self.has_joined and self._periodic_at <= now:
            self._periodic_at = now + self._rng.uniform(*JOIN_AFTER_MEETING_S)

    # --- unknown members -------------------------------------------------------------------------
    def look_up(self, sender: SiteId, now: float) -> None:
        """``sender`` mentioned an unknown member: sync with it soon."""
        self._look_up_with = sender
        if self._look_up_at == NEVER:
            after_s = self._rng.uniform(*LOOK_UP_AFTER_S)
            self._look_up_at = max(now + after_s, self._look_up_free_at)

    def run_look_up(self, now: float) -> None:
        """If due, sync with the latest such sender; a member still unknown then will be mentioned again."""
        if self._look_up_at > now:
            return
        self._look_up_at, self._look_up_free_at = NEVER, now + LOOK_UP_SPACING_S
        assert self._look_up_with is not None, "due because somebody spoke"
        self.start(self._look_up_with, "unknown member", now, spacing_s=LOOK_UP_SPACING_S)

    # --- periodic --------------------------------------------------------------------------------
    def bring_forward(self, now: float) -> None:
        """Run the next periodic sync soon; at most once per period."""
        if not self._is_brought_forward:
            self._is_brought_forward = True
            self._periodic_at = min(self._periodic_at, now + self._rng.uniform(*RUMORS_TAKE_S))

    def end_pause(self, sites: int, now: float) -> None:
        """Something has changed: run the next periodic sync as if nothing had been quiet."""
        period_s = self._settings.sync_period_s(sites)
        if self._periodic_at > now + 1.2 * period_s:
            self._periodic_at = now + period_s * self._rng.uniform(0.8, 1.2)

    def run_periodic(
        self,
        partners: Sequence[SiteId],
        sites: int,
        now: float,
        least_s: float = 0.0,
        retried: Sequence[SiteId] = (),
        near: Sequence[SiteId] | None = None,
    ) -> None:
        """Start the periodic sync if due; every second until the first success.

        ``retried``: further members with which a failed sync is repeated, such as those behind NAT.
        ``near``: the partners that are not distant, if any member is. Most routine syncs are with those only.
        """
        if self._periodic_at > now:
            return
        is_routine = self.has_joined and not self._is_brought_forward
        if near is not None and is_routine and now < self._distant_at:
            partners = near
        elif near is not None:
            self._distant_at = now + DISTANT_SYNC_S * self._rng.uniform(0.8, 1.2)
        self._is_brought_forward = False
        period_s = self._cpu.patience(now)
        if self.has_joined:
            period_s = max(self._settings.sync_period_s(sites), least_s)
        self._periodic_at = now + period_s * self._rng.uniform(0.8, 1.2)
        reason = PERIODIC if self.has_joined else "join"
        for site in self._rng.sample(partners, min(PARTNERS_MAX, len(partners))):
            if self.start(site, reason, now, spacing_s=1.0):
                self._periodic_with = site
                break
        if near is None or now >= self._retry_at:
            self._retry_failed(partners, retried, now)

    def _retry_failed(self, partners: Sequence[SiteId], retried: Sequence[SiteId], now: float) -> None:
        longer_s = min(2 * self._retry_pause_s + self._settings.sync_spacing_s, DISTANT_SYNC_S)
        self._retry_pause_s = longer_s if self._failed else 0.0
        self._retry_at = now + self._retry_pause_s
        while self._failed and self.has_joined:
            if (site := self._failed.popleft()) in partners or site in retried:
                if self.start_with_silent(site, "failed before", now):
                    self._retried_with = site
                else:
                    self._failed.append(site)
                break

    # --- differing views -------------------------------------------------------------------------
    def view_heard(self, now: float, *, is_same: bool, delay_s: float = 0.0) -> None:
        """A member told the digest of its view: sync if no member agrees with this site for a while.

        ``delay_s``: how much later than in a LAN the next member tells its digest.
        """
        if is_same:
            self._repair_at, self._repair_free_at = NEVER, now
            self._repair_pause_s = RUMORS_TAKE_S[0]
        elif self._repair_at == NEVER and self.has_joined:
            self._repair_at = max(self._repair_free_at, now + delay_s + self._rng.uniform(*RUMORS_TAKE_S))

    def learned(self, statements: int, now: float) -> None:
        """Note how much news a sync has brought; if it is a lot, sync with another member next."""
        if statements >= BULK:
            self._repair_free_at, self._repair_pause_s = now, RUMORS_TAKE_S[0]
            self._repair_at = now + self._rng.uniform(*CATCH_UP_S) * self._cpu.patience(now)

    def run_repair(self, partners: Sequence[SiteId], sites: int, now: float) -> None:
        """Start the sync for differing views if it is due; while syncs bring little, the pause between them doubles."""
        if self._repair_at > now:
            return
        self._repair_at = NEVER
        if not partners:
            return
        if not self.start(self._rng.choice(partners), VIEWS_DIFFER, now, spacing_s=1.0):
            self._repair_at = now + self._rng.uniform(*REPEAT_S)
            return
        self._repair_free_at = now + self._repair_pause_s
        backoff = Backoff(RUMORS_TAKE_S[0], self._settings.sync_period_s(sites))
        self._repair_pause_s = backoff.next_s(self._repair_pause_s)

    # --- catalog ---------------------------------------------------------------------------------
    def catalog_differs(self, site: SiteId, digest: bytes, at: float) -> None:
        """Sync with ``site``, whose catalog has this digest, at ``at`` or after the back-off of that digest."""
        at = max(at, self._tried.get(digest, (at,))[0])
        if at < self._catalog_at:
            self._catalog_at, self._catalog_of = at, (site, digest)

    def catalog_agrees(self, site: SiteId) -> None:
        """A member has our catalog, so it needs no sync."""
        if self._catalog_of is not None and self._catalog_of[0] == site:
            self._catalog_at, self._catalog_of = NEVER, None

    def catalog_changed(self) -> None:
        """Our catalog changed: forget all differences. The next probes show those that remain."""
        self._catalog_at, self._catalog_of = NEVER, None
        self._tried.clear()

    def run_catalog(self, now: float) -> None:
        """Start the scheduled catalog sync if due."""
        if self._catalog_at > now or self._catalog_of is None:
            return
        site, digest = self._catalog_of
        if not self.start(site, CATALOG_DIFFERS, now, spacing_s=CATALOG_TARGET_SPACING_S):
            # The open sync may have started before the change and miss it, so try again.
            self._catalog_at = now + CATALOG_TARGET_SPACING_S
            return
        self._catalog_at, self._catalog_of = NEVER, None
        _, pause_s = self._tried.pop(digest, (now, self._settings.catalog_spacing_s))
        if len(self._tried) >= DIGESTS_TRIED_MAX:
            del self._tried[next(iter(self._tried))]
        longer_s = Backoff(self._settings.catalog_spacing_s, self._settings.catalog_backoff_max_s).next_s(pause_s)
        self._tried[digest] = now + pause_s * self._rng.uniform(1.0, 1.5), longer_s
