"""Requests that have begun are answered before the site stops; later ones are refused at once."""

import asyncio
import logging

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core import shutdown as module
from agent.gateway.core.shutdown import Shutdown


@pytest.fixture
def shutdown(monkeypatch: pytest.MonkeyPatch) -> Shutdown:
    monkeypatch.setattr(module, "LATE_S", 0.0)
    return Shutdown()


async def answer(shutdown: Shutdown, work: asyncio.Event) -> str:
    with shutdown.request():
        await work.wait()
        return "answered"


async def test_it_ends_when_the_last_request_is_answered_and_refuses_new_ones_meanwhile(shutdown):
    works = [asyncio.Event() for _ in range(3)]
    requests = [asyncio.create_task(answer(shutdown, work)) for work in works]
    end = asyncio.create_task(shutdown.run())
    await asyncio.sleep(0)
    assert not shutdown.is_begun
    shutdown.begin(60.0)
    assert shutdown.is_begun
    await shutdown.refusing.wait()
    for work in works:
        assert not end.done()
        with pytest.raises(Busy, match="the site is stopping"), shutdown.request():
            pass
        work.set()
        await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
    assert await asyncio.gather(*requests) == ["answered"] * 3
    await end


async def test_what_had_come_before_may_still_begin(shutdown):
    shutdown.begin(60.0)
    await shutdown.run()
    with shutdown.request(has_begun=True):
        pass


async def test_who_is_not_answered_in_the_time_left_hears_it_and_the_log_counts(shutdown, caplog):
    never = asyncio.Event()
    requests = [asyncio.create_task(answer(shutdown, never)) for _ in range(2)]
    await asyncio.sleep(0)
    shutdown.begin(0.0)
    with caplog.at_level(logging.WARNING):
        await shutdown.run()
    for outcome in await asyncio.gather(*requests, return_exceptions=True):
        assert isinstance(outcome, Busy)
        assert "not answered in the time left" in str(outcome)
    assert "2 requests were not answered within 0 s" in caplog.text


async def test_a_client_that_goes_away_is_no_matter_of_the_shutdown(shutdown):
    request = asyncio.create_task(answer(shutdown, asyncio.Event()))
    await asyncio.sleep(0)
    request.cancel()
    with pytest.raises(asyncio.CancelledError):
        await request
    shutdown.begin(60.0)
    await shutdown.run()
