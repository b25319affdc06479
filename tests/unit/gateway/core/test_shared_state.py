"""Limits that change while the gateway runs, and the choice of a worker."""

from unittest.mock import Mock

import pytest

from agent.gateway.core.shared_state import SiteState
from agent.logic.serving.admission import Admission, QueueTooLong
from agent.logic.serving.fair_queue import Priority
from agent.wire.gateway_settings import GatewayLimits


def admit(admission: Admission) -> None:
    admission.admit(bytes(8), "shop", Priority.NORMAL, runners=1, left_s=60.0, service_us=500_000)


def chosen(requests: int, workers: int, runners: int, quiet_runs: int) -> list[tuple[int, bool]]:
    """Return the worker of each request that arrives while the former ones run, and whether the site is quiet."""
    state, found = SiteState(GatewayLimits(queue_max_s=30.0, quiet_runs=quiet_runs)), []
    for index in reversed(range(workers)):  # the first one has restarted
        state.attach(Mock(index=index, models={bytes(8)}, busy=0, runners=runners))
    for _ in range(requests):
        admit(state.admission)
        link, is_quiet = state.worker_for(bytes(8))
        link.busy += 1  # type: ignore[misc]
        found.append((link.index, is_quiet))
    return found


def test_the_first_worker_gets_the_runs_of_a_quiet_site_while_it_has_a_free_thread() -> None:
    assert chosen(5, 3, 4, 3) == [(0, True)] * 3 + [(1, False), (2, False)]
    assert chosen(6, 7, 4, 7) == [(0, True)] * 4 + [(1, False), (2, False)]
    assert chosen(3, 1, 3, 1) == [(0, True), (0, False), (0, False)]
    assert chosen(2, 2, 4, 0) == [(0, False), (1, False)]


def test_a_site_that_has_one_run_at_a_time_is_always_quiet() -> None:
    assert chosen(3, 1, 1, 1) == [(0, True)] * 3


def test_a_shorter_queue_holds_for_the_shared_workers_and_for_present_and_later_models() -> None:
    state = SiteState(GatewayLimits(queue_max_s=30.0))
    state.code.attach(Mock(link=Mock(index=1000)))
    state.code.hold(1000, frozenset({b"present."}))
    state.set_limits(GatewayLimits(queue_max_s=0.1))
    state.code.hold(1000, frozenset({b"present.", b"later..."}))
    for admission in (state.admission, *(pool.admission for pool in state.code.pools.values())):
        admit(admission)
        with pytest.raises(QueueTooLong):
            admit(admission)


def test_idle_workers_without_a_model_do_not_shorten_its_predicted_wait() -> None:
    state = SiteState(GatewayLimits())
    for index, (models, busy) in enumerate((({bytes(8)}, 9), ((), 0), ((), 1))):
        state.attach(Mock(index=index, models=models, busy=busy, runners=4))
    admit(state.admission)
    assert (state.queue(bytes(8))[1], state.take_demand()) == (5, ((bytes(8), 1, True),))
