"""The load of a site travels with its responses."""

from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from aiohttp import web

from agent.foundation.ids import SiteId
from agent.gateway.core.load_reports import LOAD_HEADER, WAIT_HEADER, add_load, note_load
from agent.gateway.core.peer_calls import PeerResponse
from agent.gateway.core.shared_state import SiteState
from agent.logic.routing.router import Router
from agent.wire.gateway_control_messages import PeerLoad, model_key
from agent.wire.gateway_settings import GatewayLimits

SITE, KEY = SiteId(bytes(32)), model_key("m", "1")


def heard(headers, in_flight: int = 0) -> set[PeerLoad]:
    state = SiteState(GatewayLimits(), Random(1))
    note_load(state, SITE, PeerResponse(200, headers, b"", begun_at=5.0), in_flight, KEY)
    return set(state.site_latency.loads_known(7.0))


async def test_a_sender_learns_load_and_wait_without_its_own_requests() -> None:
    state = Mock(slots=8, admission=Mock(in_flight=6), code=Mock(pools={KEY: Mock(wait_us=250_000)}))
    state.router = Router(Random(1))
    response = web.Response()
    await add_load(state, SimpleNamespace(match_info={"model": "m", "version": "1"}), response)
    assert heard(response.headers, in_flight=2) == {PeerLoad(SITE, b"", 0.5, 2.0), PeerLoad(SITE, KEY, 250.0, 2.0)}


@pytest.mark.parametrize("text", [None, "", "much", "-1", "nan", "inf", "1e10"])
def test_a_response_of_an_older_site_or_with_nonsense_tells_nothing(text: str | None) -> None:
    assert not heard({} if text is None else {LOAD_HEADER: text, WAIT_HEADER: text})
