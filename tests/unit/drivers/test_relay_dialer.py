"""Calls between two sites that have no direct way, through a third, over real TLS on loopback."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sites_apart import NOWHERE, Three, three_sites

from agent.drivers import relay_dialer
from agent.foundation.errors import NotFound, Unreachable
from agent.wire.mesh_calls import Done, Have

ASKED = Have(())


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Three]:
    made = await three_sites(tmp_path)
    yield made
    await made.stop()


async def test_the_site_that_was_meant_answers_the_one_that_asked(three: Three) -> None:
    one, other = three.one, three.other
    for _ in range(2):
        answer = await one.client.call(other.me, NOWHERE, ASKED, 5, may_detour=True)
        assert answer == (other.me, Done())
    assert other.heard == [(one.me, ASKED)] * 2
    assert three.between.heard == [], "it sees an encrypted session"


async def test_only_what_may_take_a_detour_does(three: Three) -> None:
    with pytest.raises(Unreachable, match="does not answer"):
        await three.one.client.call(three.other.me, NOWHERE, ASKED, 5)
    assert three.other.heard == []


async def test_nobody_else_answers_in_the_place_of_who_was_meant(three: Three) -> None:
    three.between.around.known[three.other.me] = three.one.where
    with pytest.raises(Unreachable):
        await three.one.client.call(three.other.me, NOWHERE, ASKED, 5, may_detour=True)
    assert three.one.heard == []


async def test_the_direct_failure_is_told_if_nobody_reaches_it(three: Three) -> None:
    del three.between.around.known[three.other.me]
    with pytest.raises(Unreachable, match=r"127\.0\.0\.1:1 does not answer"):
        await three.one.client.call(three.other.me, NOWHERE, ASKED, 5, may_detour=True)


async def test_the_direct_way_is_taken_again_after_a_while(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    one, other = three.one, three.other
    await one.client.call(other.me, NOWHERE, ASKED, 5, may_detour=True)
    one.around.by.clear()
    await one.client.call(other.me, other.where, ASKED, 5, may_detour=True)  # the open detour
    now = relay_dialer.monotonic_s()
    monkeypatch.setattr(relay_dialer, "monotonic_s", lambda: now + relay_dialer.RELAYED_FOR_S)
    await three.between.stop()
    await one.client.call(other.me, other.where, ASKED, 5, may_detour=True)
    assert len(other.heard) == 3


async def test_a_site_that_says_it_is_closed_is_not_tried_first(three: Three) -> None:
    three.one.around.closed.add(three.other.me)
    await three.one.client.call(three.other.me, three.between.where, ASKED, 5, may_detour=True)
    assert len(three.other.heard) == 1


async def test_blobs_come_the_same_way(three: Three) -> None:
    with pytest.raises(NotFound, match="404"):  # of the listener there, which has none
        await three.one.client.get_blob_part(three.other.me, NOWHERE, "/blobs/00/held", 100)


async def test_a_revocation_ends_a_session_that_passes_elsewhere(three: Three) -> None:
    one, other = three.one, three.other
    await one.client.call(other.me, NOWHERE, ASKED, 5, may_detour=True)
    three.revoked.add(other.me)
    assert one.client.close_refused() == 1


async def test_a_member_that_has_moved_is_looked_for_directly(three: Three) -> None:
    one, other = three.one, three.other
    await one.client.call(other.me, NOWHERE, ASKED, 5, may_detour=True)
    one.client.member_moved(other.me, "127.0.0.1")
    one.around.by.clear()
    await one.client.call(other.me, other.where, ASKED, 5, may_detour=True)
    assert len(other.heard) == 2
