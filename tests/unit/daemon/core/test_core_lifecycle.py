"""How the control process stops."""

import asyncio
from functools import partial

import pytest

from agent.daemon.core.lifecycle import Lifecycle
from agent.drivers.system.systemd import Notifier
from agent.foundation.errors import ConfigError


async def test_a_failed_start_closes_in_reverse_order_although_one_closer_fails() -> None:
    closed = []

    async def close(name: str) -> None:
        closed.append(name)
        if name == "server":
            raise OSError

    async def start() -> None:
        async with Lifecycle() as lifecycle:
            for name in ("store", "server", "gateway"):
                lifecycle.close_later(partial(close, name))
            raise ConfigError("the socket cannot be made")

    with pytest.raises(ConfigError):
        await start()
    assert closed == ["gateway", "server", "store"]


async def test_a_part_that_never_closes_delays_the_stop_by_less_than_five_seconds(caplog) -> None:
    async with asyncio.timeout(5), Lifecycle() as lifecycle:
        lifecycle.close_later(asyncio.Event().wait)
    assert "not everything stopped" in caplog.text


async def test_a_second_stop_does_not_wait_for_requests() -> None:
    async with Lifecycle() as lifecycle:
        lifecycle.stop()
        assert await lifecycle.wait_for_stop()
        lifecycle.ready("too late")
        assert lifecycle.why_not_ready
        completing = asyncio.create_task(lifecycle.complete(asyncio.Event().wait()))
        assert not (await asyncio.wait([completing], timeout=0.01))[0]
        lifecycle.stop()
        await completing
    assert lifecycle.exit_code == 0


async def test_a_defect_in_a_callback_stops_the_site_with_code_1() -> None:
    async with Lifecycle() as lifecycle:
        asyncio.get_running_loop().call_soon({}.pop, "missing")
        assert not await lifecycle.wait_for_stop()
    assert lifecycle.exit_code == 1


async def test_a_shielded_call_that_fails_after_its_timeout_does_not_stop_the_site() -> None:
    async with Lifecycle() as lifecycle:
        call = asyncio.get_running_loop().create_future()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(asyncio.shield(call), 0.01)  # noqa: TID251
        call.set_exception(OSError("no route to host"))
        await asyncio.sleep(0.01)
    assert lifecycle.exit_code == 0


async def test_systemd_is_not_told_of_a_restart_and_a_stop_overrides_it(monkeypatch) -> None:
    sent = []
    monkeypatch.setattr(Notifier, "_send", lambda _, *fields: sent.extend(fields))
    async with Lifecycle() as lifecycle:
        lifecycle.restart()
        assert await lifecycle.wait_for_stop()
        await lifecycle.complete(asyncio.sleep(0))
    assert lifecycle.is_restarting
    assert "STOPPING=1" not in sent, "it would kill the new agent when the time to stop is over"
    assert sent[-1] == "EXTEND_TIMEOUT_USEC=120000000"
    for order in (("restart", "stop"), ("stop", "restart")):
        async with Lifecycle() as lifecycle:
            for name in order:
                getattr(lifecycle, name)()
        assert not lifecycle.is_restarting
