"""Ends requests to other sites as soon as membership reports that the site is dead or has moved.

Membership knows within seconds that a site has died, while a TCP connection to it may stay silent for minutes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping

from agent.foundation.errors import Unreachable
from agent.foundation.ids import SiteId
from agent.wire.gateway_control_messages import RemoteSite


class PeerGone(Unreachable):
    """The site has died, left or been revoked while it had the request."""


class PeerMoved(Unreachable):
    """The site's address has changed since the request was sent; it may be sent again to the new one."""


class PeerFailures:
    """The living members, and the requests that were sent to them."""

    def __init__(self) -> None:
        self._sites: Mapping[SiteId, RemoteSite] = {}
        self._requests: dict[asyncio.Timeout, tuple[RemoteSite, bool]] = {}
        """Time-outs of requests in progress, with the receiver and whether the request may be repeated."""

    def follow(self, sites: Mapping[SiteId, RemoteSite]) -> None:
        """Take the current list of members, which are alive or suspected."""
        self._sites = sites
        now_s = asyncio.get_running_loop().time() if self._requests else 0.0
        for limit, (remote, may_repeat) in self._requests.items():
            found = self._sites.get(remote.site)
            if found is None or (may_repeat and _where(found) != _where(remote)):
                limit.reschedule(now_s)

    @contextlib.asynccontextmanager
    async def watch(self, remote: RemoteSite, *, may_repeat: bool) -> AsyncIterator[None]:
        """Cancel the block when the site dies, or when it moves and the request ``may_repeat``.

        Raises:
            PeerGone: the site is no longer a member.
            PeerMoved: it has another address.
        """
        if remote.site not in self._sites:
            raise _ended(remote, None)
        limit = asyncio.timeout(None)
        try:
            async with limit:
                self._requests[limit] = remote, may_repeat
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            raise _ended(remote, self._sites.get(remote.site)) from None
        finally:
            self._requests.pop(limit, None)


def _where(remote: RemoteSite) -> tuple[str, int]:
    return remote.host, remote.data_port


def _ended(remote: RemoteSite, found: RemoteSite | None) -> PeerGone | PeerMoved:
    if found is None:
        return PeerGone(
            f"site {remote.name} is gone",
            why="it has stopped answering, has left the cluster, or was revoked",
            mend="try again later",
        )
    return PeerMoved(f"site {remote.name} has moved", why=f"its address is now {found.host}")
