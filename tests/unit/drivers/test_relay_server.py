"""Connections that a site makes for others, and those that it declines."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from sites_apart import Site, Three, three_sites, until

from agent.drivers import relay_server
from agent.drivers.relay_server import COME_PATH, TO_PATH, WAIT_PATH, RelayServer
from agent.drivers.splice import SocketLink
from agent.foundation.errors import Unreachable
from agent.foundation.ids import SiteId


@pytest.fixture
async def three(tmp_path: Path) -> AsyncIterator[Three]:
    made = await three_sites(tmp_path)
    yield made
    await made.stop()


def relay_of(site: Site) -> RelayServer:
    assert site.client.relay is not None
    return site.client.relay


async def declined(three: Three, path: str) -> str:
    """Why ``between`` does not open what ``one`` asks for."""
    with pytest.raises(Unreachable) as caught:
        await three.one.client.open_socket(three.between.me, three.between.where, path)
    return str(caught.value)


async def test_it_connects_to_ports_of_other_members_only(three: Three) -> None:
    other = three.other.me.hex()
    for site, port in (
        (three.one.me.hex(), "mesh"), (other, "22"), ("00", "mesh"), ("no-hex", "mesh"),
    ):  # fmt: skip
        assert "400" in await declined(three, TO_PATH.format(site=site, port=port))
    stranger = SiteId(b"\7" * 32).hex()
    assert "502" in await declined(three, TO_PATH.format(site=stranger, port="mesh"))


async def test_it_connects_so_many_and_no_more(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_server, "RELAYED_MAX", 0)
    monkeypatch.setattr(relay_server, "WAITING_MAX", 0)
    path = TO_PATH.format(site=three.other.me.hex(), port="mesh")
    assert "503" in await declined(three, path)
    assert "503" in await declined(three, WAIT_PATH)


async def test_who_is_revoked_is_turned_away(three: Three) -> None:
    path = TO_PATH.format(site=three.other.me.hex(), port="mesh")
    waiting = await three.one.client.open_socket(three.between.me, three.between.where, WAIT_PATH)
    three.revoked.add(three.one.me)
    assert "403" in await declined(three, path)
    await waiting.close()


async def test_a_member_that_waits_is_called_and_nobody_else_may_come(three: Three) -> None:
    between, other = three.between, three.other
    waiting = await other.client.open_socket(between.me, between.where, WAIT_PATH)
    await until(lambda: relay_of(between).is_waiting(other.me))
    opening = asyncio.create_task(relay_of(between).open(other.me, "data"))
    number, port = (await waiting.receive_str()).split()
    assert port == "data"
    path = COME_PATH.format(number=number)
    assert "404" in await declined(three, path)
    assert "404" in await declined(three, COME_PATH.format(number="x"))
    here = SocketLink(await other.client.open_socket(between.me, between.where, path))
    there = await opening
    await here.send(b"hello")
    assert await there.receive() == b"hello"
    await there.close()
    assert await here.receive() == b""
    await waiting.close()
    await until(lambda: not relay_of(between).is_waiting(other.me))


async def test_a_member_that_waits_and_does_not_come_is_not_waited_for(
    three: Three, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay_server, "CONNECT_TIMEOUT_S", 0.01)
    between, other = three.between, three.other
    waiting = await other.client.open_socket(between.me, between.where, WAIT_PATH)
    await until(lambda: relay_of(between).is_waiting(other.me))
    with pytest.raises(Unreachable, match="does not connect back"):
        await relay_of(between).open(other.me, "mesh")
    await waiting.close()


async def test_a_caller_that_another_site_has_connected_meanwhile_is_no_error(
    three: Three, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    asked, gate, closed = asyncio.Event(), asyncio.Event(), asyncio.Event()

    class Far:
        async def close(self) -> None:
            closed.set()

    async def slow(*_: object) -> Far:
        asked.set()
        await gate.wait()
        return Far()

    monkeypatch.setattr(relay_of(three.between), "open", slow)
    path = TO_PATH.format(site=three.other.me.hex(), port="mesh")
    calling = asyncio.create_task(
        three.one.client.open_socket(three.between.me, three.between.where, path)
    )
    await asked.wait()
    calling.cancel()
    await asyncio.gather(calling, return_exceptions=True)
    server = three.between.server._runner
    assert server is not None
    assert server.server is not None
    await until(lambda: all(one.transport is None for one in server.server.connections))
    gate.set()
    await closed.wait()
    await asyncio.sleep(0)
    assert [one for one in caplog.records if one.levelname == "ERROR"] == []
