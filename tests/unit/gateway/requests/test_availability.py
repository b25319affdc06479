"""When a tower says that it can get a model of its hubs answered."""

from dataclasses import replace

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core.shared_state import SiteState
from agent.gateway.requests.availability import can_get_answer, first_available
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.outlier_detection import COPY_WAIT_S, FAILURES_IN_A_ROW, PAUSE_S_MAX
from agent.logic.serving.request_endings import Ending
from agent.wire.gateway_control_messages import KnownModel, LocalModel, RemoteSite, ViewChange
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Served
from agent.wire.model_inventory import REFUSED, failing_key, pack_inventory

KEY = b"k" * 8
ROUTING = RoutingRequest(KnownModel(KEY, "chat", "1", True, ()))
HUB = RemoteSite(b"a" * 32, "a", "r", "core", "DE", "h", 1, "alive", False, 1.0, 0.0, (Served(KEY, 1000),))
OTHER_HUB = replace(HUB, site=b"b" * 32, name="b")


def tower(*hubs):
    state = SiteState(GatewayLimits())
    state.apply(ViewChange(bytes(32), "tower", "DE", False, known=(ROUTING.model,), sites=hubs))
    return state


def ask(state, hubs, ending, now_s=0.0, application="phone"):
    attempts = ()
    for hub in hubs:
        attempts += (state.health.detection.begin((hub.site, KEY), application, now_s, attempts),)
        state.health.detection.end(attempts[-1], ending, now_s)


@pytest.mark.parametrize("change", [{"closed": "a firewall"}, {"is_draining": True}, {"serving": ()}])
def test_a_hub_that_takes_no_request_does_not_count(change):
    assert not can_get_answer(tower(replace(HUB, **change)), ROUTING, "phone", 0.0)
    assert can_get_answer(tower(replace(HUB, **change), OTHER_HUB), ROUTING, "phone", 0.0)


def test_a_model_whose_code_runs_nowhere_is_not_available():
    state = SiteState(GatewayLimits())
    local = LocalModel(KEY, "chat", "1", True, "", (), "", 0, lacks_code=True)
    state.apply(ViewChange(bytes(32), "tower", "DE", False, local=(local,), known=(ROUTING.model,), sites=(HUB,)))
    with pytest.raises(Busy, match="no site runs the code"):
        first_available(state, [ROUTING], "phone", 0.0)


def test_a_busy_hub_counts_and_an_unreachable_one_does_not():
    state = tower(HUB)
    state.site_latency.busy(HUB.site, 10.0, 0.0)
    assert can_get_answer(state, ROUTING, "phone", 1.0)
    state.site_latency.unreachable(HUB.site, 1.0)
    assert not can_get_answer(state, ROUTING, "phone", 1.0)


@pytest.mark.parametrize("hubs", [[HUB], [HUB, OTHER_HUB]])
def test_a_model_that_fails_everywhere_is_unavailable_between_its_trials(hubs):
    state = tower(*hubs)
    for _ in range(FAILURES_IN_A_ROW):
        assert can_get_answer(state, ROUTING, "balancer", 0.0)
        ask(state, hubs, Ending.FAILED)
    assert not can_get_answer(state, ROUTING, "balancer", 1.0)
    trial_at = PAUSE_S_MAX + COPY_WAIT_S
    assert can_get_answer(state, ROUTING, "balancer", trial_at)
    ask(state, hubs, Ending.FAILED, trial_at)
    assert not can_get_answer(state, ROUTING, "balancer", trial_at + 1)


def test_the_bad_requests_of_one_application_do_not_fail_the_check_of_others():
    state = tower(HUB)
    for _ in range(FAILURES_IN_A_ROW):
        ask(state, [HUB], Ending.FAILED)
    ask(state, [HUB], Ending.ANSWERED, 1.0, "car")
    assert not can_get_answer(state, ROUTING, "phone", 2.0)
    assert can_get_answer(state, ROUTING, "balancer", 2.0)


def test_a_retired_or_stopping_site_sends_clients_away():
    state = tower(HUB)
    state.usage.is_closed = True
    with pytest.raises(Busy, match="retired"):
        first_available(state, [ROUTING], "phone", 0.0)
    state.shutdown.begin(1.0)
    with pytest.raises(Busy, match="stopping"):
        first_available(state, [ROUTING], "phone", 0.0)


@pytest.mark.parametrize(
    ("change", "is_checked"),
    [({}, True), ({"is_metered": True}, False), ({"is_metered": True, "status": "suspect"}, True)],
)
def test_an_idle_tower_with_many_peers_soon_notices_that_its_hub_is_cut_off(change, is_checked):
    hub = replace(HUB, **change)
    others = [replace(HUB, site=bytes([number]) * 32, serving=()) for number in range(1, 6)]
    state = tower(hub, *others)
    for remote in (*others, hub):
        state.checks.use(remote.site, 0.0)
        state.checks.reached(remote, 1.0 if remote is hub else 0.0)
    state.checks.due(2.0)

    assert can_get_answer(state, ROUTING, "balancer", 7.0)
    for remote in state.checks.due(7.0):
        state.checks.failed(remote, "no answer", 8.0)
    assert can_get_answer(state, ROUTING, "balancer", 8.0) != is_checked


def failing(hub, **changes):
    return replace(hub, inventory=pack_inventory({failing_key(KEY): REFUSED}), **changes)


def test_a_tower_without_requests_believes_the_hubs_that_say_that_the_model_fails():
    with pytest.raises(Busy, match="have failed at every site"):
        first_available(tower(failing(HUB), failing(OTHER_HUB)), [ROUTING], "balancer", 0.0)
    assert can_get_answer(tower(failing(HUB, is_metered=True)), ROUTING, "balancer", 0.0)


def test_a_distant_hub_counts_however_many_nearer_ones_fail():
    nearer = [failing(HUB, site=bytes([number]) * 32) for number in range(1, 30)]
    assert can_get_answer(tower(*nearer, replace(OTHER_HUB, rtt_ms=500.0)), ROUTING, "balancer", 0.0)


def test_a_tower_that_cannot_write_audit_entries_is_not_available():
    state = tower(HUB)
    assert not state.why_not_ready
    state.audit_fault = "the disk is full"
    with pytest.raises(Busy, match="cannot forward requests: the disk is full"):
        first_available(state, [ROUTING], "balancer", 0.0)
    assert state.why_not_ready == "the disk is full"
