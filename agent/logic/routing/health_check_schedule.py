"""Schedule of connection checks to other sites.

Gossip runs over UDP and tells which sites are alive. Requests need a TLS connection, which a firewall, NAT, a
certificate or a wrong clock may block, possibly in one direction only. So each site checks for itself, but only the
sites that its requests use or would use:

- After a failed connection the site is checked at once, then with growing pauses until it answers. Meanwhile no
  request is sent to it.
- A site whose record says that it cannot be called is skipped until a check succeeds.
- The other sites are checked in turn, one at a time, to find new problems before a request does. Those that need
  a relay are left out: it would have to connect every pair of its guests.

Pure: time (monotonic seconds) and randomness are passed in.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.state_machine_interface import NEVER
from agent.wire.gateway_control_messages import RemoteSite

USED_S: Final = 600.0
"""A site gets checks for so long after a request has wanted it."""
SMALL_CLUSTER: Final = 8
"""With up to this many other sites, all count as used, so that ``atoll doctor`` finds a blocked port early."""
URGENT_MAX: Final = 8
"""Concurrent checks of sites with a problem; each may take ``peer_calls.CONNECT_TIMEOUT_S``."""
RETRY_S: Final = 0.5
RETRY_S_MAX: Final = 10.0
"""First and longest pause between checks of a site that does not answer.

The longest grows to ``NEW_S`` for each checked site, so that a firewall in front of hundreds causes two checks a
second.
"""
ROUTINE_S: Final = 5.0
"""Pause between routine checks: a TLS handshake costs each side some milliseconds."""
KEPT_S: Final = 20.0
"""A connection stays open for so long without a request (``peer_calls``)."""
HANDSHAKE_S: Final = 60.0
"""Pause between routine checks if there are too many sites to keep connections open; each check then costs 5
kilobytes."""
RELIED_S: Final = 5.0
"""Pause between checks of a site on which the answer to a balancer rests."""
METERED_S: Final = 6 * 3600.0
"""Pause between routine checks of a site that is reached over a metered link."""
IDLE_DISTANT_S: Final = 2 * 3600.0
"""Pause between routine checks of a distant site that no request wants."""
METERED_RETRY_S_MAX: Final = 600.0
NEW_S: Final = 0.5
"""Pause between checks while some sites were never checked."""


@dataclass(slots=True)
class _Path:
    """Reachability of one site."""

    remote: RemoteSite
    used_at: float = 0.0
    wanted_at: float = -NEVER
    """When a request last wanted it; in a small cluster, sites count as used without that."""
    checked_at: float = -1.0
    """Time of the last check; below 0: never."""
    is_open: bool = False
    """True if the last check or request succeeded."""
    obstacle: str = ""
    """Why the last check failed; empty if it succeeded."""
    next_at: float = NEVER
    """Time of the next check of a site with a problem."""
    pause_s: float = RETRY_S
    is_under_way: bool = False

    def is_routine(self, now_s: float) -> bool:
        """Whether a routine check is worth its traffic."""
        if self.remote.needs_relay:
            return False
        is_new = self.checked_at < 0
        if self.remote.is_metered:
            return is_new or now_s - self.checked_at >= METERED_S
        return is_new or not self.is_idle_and_distant(now_s) or now_s - self.checked_at >= IDLE_DISTANT_S

    def is_idle_and_distant(self, now_s: float) -> bool:
        """Whether checks would be most of the traffic with a site outside the LAN."""
        return self.remote.is_distant and now_s - self.wanted_at > USED_S


class HealthCheckSchedule:
    """Decides when to check which site; one entry for each member in use."""

    def __init__(
        self,
        sites: Mapping[SiteId, RemoteSite],
        rng: Rng,
        is_expected: Callable[[SiteId, float], bool] = lambda *_: False,
    ) -> None:
        """``sites``: the live members; the owner reports each change with ``changed`` or ``forget``.

        ``is_expected``: whether requests may be waiting for a site at that time; the pauses then do not grow.
        """
        self._sites, self._rng, self._is_expected = sites, rng, is_expected
        self._paths: dict[SiteId, _Path] = {}
        self._routine_at = 0.0

    def __contains__(self, site: SiteId) -> bool:
        """Whether a site gets checks."""
        return site in self._paths

    def use(self, site: SiteId, now_s: float) -> None:
        """Check a member from now on, until no request has wanted it for ``USED_S``."""
        path = self._keep(site, now_s)
        if path.obstacle and path.is_idle_and_distant(now_s) and not (path.is_under_way or path.remote.is_metered):
            path.next_at, path.pause_s = now_s, RETRY_S
        path.wanted_at = now_s

    def _keep(self, site: SiteId, now_s: float) -> _Path:
        if (path := self._paths.get(site)) is None:
            remote = self._sites[site]
            path = self._paths[site] = _Path(remote, next_at=now_s if remote.closed else NEVER)
        path.used_at = now_s
        return path

    def rely_on(self, remote: RemoteSite, now_s: float) -> None:
        """Check a site often, because its turn may be minutes away; over a costly way, only while it is suspect."""
        self.use(remote.site, now_s)
        path = self._paths[remote.site]
        is_costly = remote.is_metered or remote.needs_relay
        is_due = now_s - path.checked_at >= RELIED_S and not path.is_under_way
        if is_due and (remote.status == "suspect" or not is_costly):
            path.next_at = min(path.next_at, now_s)

    def changed(self, remote: RemoteSite, now_s: float) -> None:
        """Take a member's new state; a changed address starts without history."""
        path = self._paths.get(remote.site)
        if path is None:
            if len(self._sites) <= SMALL_CLUSTER:
                self._keep(remote.site, now_s)
            return
        if _address(path.remote) != _address(remote):
            self.forget(remote.site)
            self._keep(remote.site, path.used_at).wanted_at = path.wanted_at
            return
        if remote.closed and not path.remote.closed:
            path.is_open, path.next_at, path.pause_s = False, now_s, RETRY_S
        elif path.remote.closed and not remote.closed and path.obstacle:
            # its record says that it can be called again
            path.next_at, path.pause_s = now_s, RETRY_S
        path.remote = remote

    def forget(self, site: SiteId) -> None:
        """Stop checking a site."""
        self._paths.pop(site, None)

    def obstacle(self, remote: RemoteSite) -> str:
        """Why the site cannot be called; empty if it can, as far as known here."""
        path = self._paths.get(remote.site)
        if path is None:
            return remote.closed
        return path.obstacle or ("" if path.is_open else remote.closed)

    def is_open(self, remote: RemoteSite) -> bool:
        """Whether the site has answered since its last failed check."""
        return (path := self._path(remote)) is not None and path.is_open

    def is_in_doubt(self, remote: RemoteSite) -> bool:
        """Whether the site still counts as reachable, while a check of it is under way or awaited after a failure."""
        path = self._path(remote)
        return path is not None and not path.obstacle and (path.is_under_way or path.next_at != NEVER)

    def findings(self) -> dict[SiteId, str]:
        """Return the obstacle of each checked site that has one, or whose record says that it cannot be called."""
        return {
            site: self.obstacle(path.remote)
            for site, path in self._paths.items()
            if path.obstacle or path.remote.closed
        }

    # --- schedule --------------------------------------------------------------------------------
    def wake_at(self) -> float:
        """Time when ``due`` may return a site; ``NEVER`` if there are no others."""
        if not self._paths and not 0 < len(self._sites) <= SMALL_CLUSTER:
            return NEVER
        return min([self._routine_at, *(path.next_at for path in self._paths.values())])

    def due(self, now_s: float) -> list[RemoteSite]:
        """Return the sites to check now; the caller reports each with ``reached`` or ``failed``."""
        if len(self._sites) <= SMALL_CLUSTER:
            for site in self._sites:
                self._keep(site, now_s)
        for site in [site for site, path in self._paths.items() if now_s - path.used_at > USED_S]:
            self.forget(site)
        waiting = [path for path in self._paths.values() if not path.is_under_way]
        under_way = len(self._paths) - len(waiting)
        urgent = sorted((p for p in waiting if p.next_at <= now_s), key=lambda p: p.next_at)
        chosen = urgent[: max(URGENT_MAX - under_way, 0)]
        if not chosen and now_s >= self._routine_at:
            chosen = self._routine(waiting, now_s)
        for path in chosen:
            path.is_under_way, path.next_at = True, NEVER
        return [path.remote for path in chosen]

    def _routine(self, waiting: Sequence[_Path], now_s: float) -> list[_Path]:
        healthy = [path for path in waiting if path.next_at == NEVER and path.is_routine(now_s)]
        if not healthy:
            self._routine_at = now_s + ROUTINE_S
            return []
        oldest = min(healthy, key=lambda path: (path.checked_at, path.remote.rtt_ms))
        pause_s = ROUTINE_S if len(healthy) * ROUTINE_S < KEPT_S else HANDSHAKE_S
        if oldest.checked_at < 0:
            pause_s = NEW_S
        self._routine_at = now_s + pause_s * self._rng.uniform(0.8, 1.2)
        return [oldest]

    # --- results ---------------------------------------------------------------------------------
    def connect_failed(self, remote: RemoteSite, now_s: float) -> None:
        """A request could not connect: check the site at once."""
        if remote.site in self._sites:
            self.use(remote.site, now_s)
        path = self._path(remote)
        if path is not None and not path.is_under_way and not path.obstacle:
            path.next_at, path.pause_s = now_s, RETRY_S

    def reached(self, remote: RemoteSite, now_s: float) -> None:
        """The site has answered a check or a request."""
        if (path := self._path(remote)) is not None:
            path.is_open, path.obstacle, path.is_under_way = True, "", False
            path.checked_at, path.next_at, path.pause_s = now_s, NEVER, RETRY_S

    def failed(self, remote: RemoteSite, reason: str, now_s: float) -> None:
        """A check of the site has failed."""
        path = self._path(remote)
        if path is None or not path.is_under_way:
            return  # the site has answered a request since the check began
        path.is_open, path.obstacle, path.is_under_way = False, reason, False
        path.checked_at = now_s
        path.next_at = now_s + path.pause_s * self._rng.uniform(0.8, 1.2)
        if self._is_expected(remote.site, now_s) and not path.remote.is_metered:
            return
        is_costly = path.remote.is_metered or path.is_idle_and_distant(now_s)
        pause_s_max = METERED_RETRY_S_MAX if is_costly else RETRY_S_MAX
        path.pause_s = Backoff(RETRY_S, max(pause_s_max, len(self._paths) * NEW_S)).next_s(path.pause_s)

    def _path(self, remote: RemoteSite) -> _Path | None:
        """The site's entry; None if it has left or moved since, as its old address says nothing about the new one."""
        path = self._paths.get(remote.site)
        return path if path is not None and _address(path.remote) == _address(remote) else None


def _address(remote: RemoteSite) -> tuple[str, int, bool]:
    """Where a site is called. With its first home it is called in another way, so earlier failures say nothing."""
    return remote.host, remote.data_port, bool(remote.homes)
