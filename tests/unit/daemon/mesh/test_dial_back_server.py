"""A site dials a member that asks whether it can be reached, and tells it the result."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

from agent.daemon.mesh import dial_back_server as module
from agent.daemon.mesh.dial_back_server import DialBackServer
from agent.foundation.ids import SiteId
from agent.wire.membership_records import Endpoint, InboundBlock
from agent.wire.mesh_calls import Declined, DialBack, DialedBack, Done, Have

ROME = SiteId(b"r" * 32)
WHERE = Endpoint("10.0.0.2", 7411, 7412)


def asked(*outcomes: str, known: bool = True) -> tuple[Any, AsyncMock]:
    """The object under test, and a mock that records its calls."""
    members = {ROME: SimpleNamespace(record=SimpleNamespace(endpoint=WHERE))} if known else {}
    site: Any = SimpleNamespace(
        swim=SimpleNamespace(members=lambda: members), identity=SimpleNamespace(claims=SimpleNamespace(name="berlin"))
    )
    dial = AsyncMock(side_effect=outcomes)
    mesh: Any = SimpleNamespace(dial=dial)
    return DialBackServer(site, mesh).wrap(AsyncMock(return_value=Done())), dial


async def test_each_port_that_does_not_answer_is_named() -> None:
    handle, dial = asked("", "no answer")
    told = "berlin cannot connect to 10.0.0.2 TCP port 7412: no answer"
    assert await handle(ROME, DialBack()) == DialedBack(InboundBlock.DATA, told)
    assert [call.args[:3] for call in dial.await_args_list] == [(ROME, "10.0.0.2", 7411), (ROME, "10.0.0.2", 7412)]


async def test_other_calls_go_on_to_others() -> None:
    handle, dial = asked()
    assert await handle(ROME, Have(())) == Done()
    assert not dial.called


async def test_a_stranger_or_one_too_many_is_declined() -> None:
    handle, dial = asked(known=False)
    assert isinstance(await handle(ROME, DialBack()), Declined)
    handle, dial = asked()
    gate = asyncio.Event()

    async def slow(*_: object) -> str:
        await gate.wait()
        return ""

    dial.side_effect = slow
    waiting = [asyncio.create_task(handle(ROME, DialBack())) for _ in range(module.UNDER_WAY_MAX)]
    await asyncio.sleep(0)
    assert isinstance(await handle(ROME, DialBack()), Declined)
    gate.set()
    assert await asyncio.gather(*waiting) == [DialedBack(0, "")] * module.UNDER_WAY_MAX
