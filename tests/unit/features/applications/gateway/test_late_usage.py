"""A request's place in ``requests_at_once``, from its admission until its model has stopped."""

import asyncio
from contextlib import ExitStack, suppress

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.features.applications.gateway.late_usage import LateUsage
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.gateway.core.stopped_work import SpentUsage, StoppedAttempt
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import OverLimit
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import KnownModel, ViewChange, model_key
from agent.wire.gateway_settings import GatewayLimits
from tests.unit.gateway.local_coordinator import admit, connect_coordinator

SCAN = KnownModel(model_key("scan", "1"), "scan", "1", True, ())
CHAT = KnownModel(model_key("chat", "1"), "chat", "1", True, (), kind_name="language")
ONE_PLACE = {"shop": ApplicationEntry("application", "shop", requests_at_once=1)}


class Site:
    def __init__(self):
        state = SiteState(GatewayLimits())
        state.apply(ViewChange(bytes(32), "hub", "DE", False, known=(SCAN, CHAT)))
        self.limits = state.application_limits
        self.late = LateUsage(state, None)
        self.recorder = RequestRecorder(state, None, late=self.late)

    def admit(self, running, model=SCAN):
        outcome = running.enter_context(self.recorder.request("r", "shop"))
        outcome.account = "shop"
        permit = self.recorder.admit(RoutingRequest(model), outcome)
        assert permit is None or permit.wait is None
        return outcome

    async def get_slot(self):
        connect_coordinator(self.limits)
        self.limits.finish(await admit(self.limits, "shop", SCAN), 0, 0, is_billed=False)

    def has_place(self):
        with suppress(OverLimit), ExitStack() as running:
            self.admit(running).status = 200
            return True
        return False


@pytest.fixture
async def site():
    site = Site()
    yield site
    site.limits.close()


@pytest.mark.parametrize(("model", "has_begun"), [(SCAN, False), (CHAT, False), (CHAT, True)])
async def test_a_run_that_goes_on_after_its_client_has_left_keeps_its_place(site, model, has_begun):
    site.limits.set_entries(ONE_PLACE)
    await site.get_slot()
    end = asyncio.get_running_loop().create_future()
    with suppress(asyncio.CancelledError), ExitStack() as running:
        outcome = site.admit(running, model)
        outcome.has_begun = has_begun
        outcome.stopped_attempts.append(StoppedAttempt("r", model.name, "hub", monotonic_s(), lambda: end))
        raise asyncio.CancelledError
    assert not site.has_place()
    end.set_result(SpentUsage())
    await asyncio.gather(*site.late._billing)
    assert site.has_place()


async def test_an_applications_first_limit_counts_the_requests_that_already_run(site):
    assert site.has_place()
    with ExitStack() as running:
        site.admit(running).status = 200
        site.limits.set_entries(ONE_PLACE)
        assert not site.has_place()
    await site.get_slot()
    assert site.has_place()
