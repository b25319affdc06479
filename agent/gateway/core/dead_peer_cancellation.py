"""Ends requests to other sites as soon as membership reports that the site is dead or has moved.

Membership knows within seconds that a site has died, while a TCP connection to it may stay silent for minutes.
"""

import asyncio
from collections.abc import Mapping
from contextlib import AbstractContextManager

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
        self._watches: set[_Watch] = set()

    def follow(self, sites: Mapping[SiteId, RemoteSite]) -> None:
        """Take the current list of members, which are alive or suspected."""
        self._sites = sites
        for watch in self._watches:
            watch.check(sites.get(watch.remote.site))

    def watch(self, remote: RemoteSite, *, may_repeat: bool) -> AbstractContextManager[None]:
        """Cancel the block when the site dies, or when it moves and the request ``may_repeat``.

        Raises:
            PeerGone: the site is no longer a member.
            PeerMoved: it has another address.
        """
        if remote.site not in self._sites:
            raise _ended(remote, None)
        return _Watch(self._watches, remote, may_repeat=may_repeat)


class _Watch:
    """Interrupts its block as ``asyncio.timeout`` would, at a fraction of the cost."""

    __slots__ = ("_cancelling", "_failure", "_may_repeat", "_task", "_watches", "remote")

    def __init__(self, watches: "set[_Watch]", remote: RemoteSite, *, may_repeat: bool) -> None:
        task = asyncio.current_task()
        assert task is not None, "called in a coroutine"
        self.remote = remote
        self._watches = watches
        self._may_repeat = may_repeat
        self._task, self._cancelling = task, task.cancelling()
        self._failure: Unreachable | None = None

    def __enter__(self) -> None:
        self._watches.add(self)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._watches.remove(self)
        failure, self._failure = self._failure, None
        if failure and self._task.uncancel() <= self._cancelling and isinstance(error, asyncio.CancelledError):
            raise failure from None

    def check(self, found: RemoteSite | None) -> None:
        """Take the site as membership has it now."""
        if self._failure is None and (found is None or (self._may_repeat and _where(found) != _where(self.remote))):
            self._failure = _ended(self.remote, found)
            self._task.cancel()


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
