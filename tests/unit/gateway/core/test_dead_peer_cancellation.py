"""A request that waits for another site fails as soon as membership declares that site dead."""

import asyncio
from dataclasses import replace

import pytest

from agent.foundation.ids import SiteId
from agent.gateway.core.dead_peer_cancellation import PeerFailures, PeerGone, PeerMoved
from agent.wire.gateway_control_messages import RemoteSite

ONE = RemoteSite(SiteId(b"1" * 32), "rome", "eu", "edge", "IT", "10.0.0.1", 7412, "alive", False, 1.0, 0.0, ())


@pytest.fixture
def presence() -> PeerFailures:
    found = PeerFailures()
    found.follow({ONE.site: ONE})
    return found


async def waiting(presence: PeerFailures, *, may_repeat: bool = True) -> "asyncio.Task[None]":
    async def wait() -> None:
        with presence.watch(ONE, may_repeat=may_repeat):
            await asyncio.Event().wait()

    task = asyncio.create_task(wait())
    await asyncio.sleep(0)
    return task


async def test_a_request_at_a_site_that_dies_ends(presence: PeerFailures) -> None:
    task = await waiting(presence)
    presence.follow({ONE.site: replace(ONE, status="suspect", load=1.0)})
    await asyncio.sleep(0)
    assert not task.done(), "it may still answer"
    presence.follow({})
    with pytest.raises(PeerGone, match="rome is gone"):
        await task
    with pytest.raises(PeerGone), presence.watch(ONE, may_repeat=True):
        raise AssertionError("nothing is sent to a site that is gone")


async def test_a_request_at_an_address_that_was_given_up_ends_if_it_may_be_repeated(presence: PeerFailures) -> None:
    repeated, only_once = await waiting(presence), await waiting(presence, may_repeat=False)
    presence.follow({ONE.site: replace(ONE, host="10.0.0.2")})
    with pytest.raises(PeerMoved, match=r"10\.0\.0\.2"):
        await repeated
    assert not only_once.done()
    presence.follow({})
    with pytest.raises(PeerGone):
        await only_once


async def test_an_error_inside_stays_what_it_is(presence: PeerFailures) -> None:
    with pytest.raises(TimeoutError, match="of the request"), presence.watch(ONE, may_repeat=True):
        raise TimeoutError("of the request")


async def test_a_request_that_its_client_cancels_as_its_site_dies_stays_cancelled(presence: PeerFailures) -> None:
    task = await waiting(presence)
    presence.follow({})
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
