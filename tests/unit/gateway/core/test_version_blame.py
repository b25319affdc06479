"""Version 2 is being tried, and version 1 gets copies of what it does not answer."""

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.drivers.system.clock import monotonic_s
from agent.gateway.core.inference_dataclasses import InferenceRequest, InferenceResponse
from agent.gateway.core.request_recorder import RequestRecorder
from agent.gateway.core.shared_state import SiteState
from agent.logic.catalog.rollout import LocalVersion, RolloutState, SiteRollout
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.routing.site_eligibility import RoutingRequest
from agent.logic.serving.error_responses import RequestLost
from agent.wire.catalog_documents import Rollout
from agent.wire.gateway_control_messages import KnownModel
from agent.wire.gateway_settings import GatewayLimits
from agent.wire.membership_records import Stage
from tests.unit.cli.models.test_changed_names import describe
from tests.unit.gateway.asking import run_of
from tests.unit.gateway.requests.test_inference import HOME, KEY, NEXT, VIEW
from tests.views import show

OLD = KnownModel(KEY, "m", "1", False, (), kind_name="code")
NEW = KnownModel(NEXT, "m", "2", True, (), kind_name="code")
GOOD = [(200, 200)]


class TryingSite:
    def __init__(self, inputs="x", outputs="y"):
        self.state = SiteState(GatewayLimits())
        self.state.is_up = lambda _: True
        tried = replace(VIEW.local[0], key=NEXT, version="2", previous_key=KEY, metadata=describe(inputs, outputs))
        previous = replace(VIEW.local[0], metadata=describe("x", "y"))
        show(self.state, replace(VIEW, local=(previous, tried), known=(OLD, NEW)))
        self.recorder = RequestRecorder(self.state, Mock(), self.run)
        self.endings = {}

    async def run(self, request):
        ending = self.endings.pop(request.model)
        with suppress(RequestLost), self.recorder.run(run_of(request)) as outcome:
            if ending == "crash":
                raise RequestLost("the worker has stopped")
            if ending == "hang":
                outcome.begun_s -= 2
                outcome.stop()
            elif ending == "nan":
                outcome.answered(InferenceResponse(200, b'{"outputs":[{"datatype":"FP32","data":[NaN]}]}', None, ""))
            elif isinstance(ending, str):
                body = json.dumps({"outputs": [{"name": "answer", "datatype": "BYTES", "data": [ending]}]})
                outcome.answered(InferenceResponse(200, body.encode(), None, "home"))
            else:
                outcome.answered(InferenceResponse(ending, b"{}", None, "home"))

    async def ask(self, new, old, **fields):
        self.endings = {NEW: new, OLD: old}
        await self.run(InferenceRequest("r", RoutingRequest(NEW), None, b"{}", monotonic_s() + 60, **fields))
        await asyncio.gather(*self.recorder._blame._tasks)

    def judge(self):
        found = self.state.version_counts[NEXT]
        names = ("requests", "errors", "invalid", "asked", "missed", "shared_errors")
        counts = RequestCounts(**{name: getattr(found, name) for name in names})
        rollout = SiteRollout(HOME, bytes(8), "m:2", RolloutState(Stage.TRYING))
        terms = Rollout("1", observe_s=2)
        rollout.step(terms, {}, LocalVersion("ready"), 0)
        for now in range(1, 5):
            rollout.step(terms, {}, LocalVersion("ready", tried=counts), now)
        return rollout.state.stage


@pytest.mark.parametrize(
    ("requests", "stage"),
    [
        ([], Stage.ENDED),
        ([*GOOD * 6, (500, 200)], Stage.FAILED),
        ([*GOOD * 6, (500, 400)], Stage.FAILED),
        ([*GOOD * 6, ("crash", "crash")], Stage.FAILED),
        ([*GOOD * 6, (500, 500)], Stage.ENDED),
        (GOOD * 6 + [(500, 500)] * 4, Stage.TRYING),
        ([(500, 500)] * 4 + GOOD * 400, Stage.ENDED),
        (GOOD * 9 + [(400, 400)] * 6, Stage.ENDED),
        (GOOD * 9 + [(400, 200)] * 6, Stage.FAILED),
        ([(400, 400)], Stage.ENDED),
        ([(422, 200)], Stage.TRYING),
        ([(422, 200)] * 2, Stage.FAILED),
        ([("hang", 200)] * 2, Stage.FAILED),
        ([("hang", "hang")] * 2, Stage.TRYING),
        ([*GOOD, ("hang", 200)], Stage.ENDED),
        ([(503, 200)] * 3, Stage.FAILED),
        ([(503, 503)] * 9, Stage.TRYING),
        ([("null", "{}")] * 2, Stage.FAILED),
        ([('{"price": null}', '{"price": 9.5}')] * 2, Stage.FAILED),
        ([('{"warning": null}', '{"warning": "old"}')] * 2, Stage.ENDED),
        (GOOD + [("null", "{}")] * 9, Stage.ENDED),
        ([("nan", 200)], Stage.FAILED),
        ([("nan", "nan")], Stage.ENDED),
    ],
)
async def test_a_version_goes_back_only_if_the_previous_one_does_better(requests, stage):
    site = TryingSite()
    for new, old in requests:
        await site.ask(new, old)
    assert site.judge() is stage
    assert site.state.version_counts[KEY].requests == 0
    assert (HOME, KEY) not in site.state.health.detection.troubled


async def test_a_request_with_an_idempotency_key_is_not_copied():
    site = TryingSite()
    await site.ask(500, 500, idempotency_key="once")
    assert OLD in site.endings
    assert site.judge() is Stage.FAILED


@pytest.mark.parametrize(("inputs", "stage"), [("x", Stage.TRYING), ("a", Stage.FAILED)])
def test_requests_that_the_gateway_refuses_count_against_changed_inputs(inputs, stage):
    site = TryingSite(inputs)
    for _ in range(2):
        with site.recorder.request("r", "till") as outcome:
            outcome.model = NEW
            outcome.status = 400
    assert site.judge() is stage


def test_a_rollout_goes_on_after_an_outage_of_both_versions():
    rollout = SiteRollout(HOME, bytes(8), "m:2", RolloutState(Stage.TRYING))
    stages = []
    for now in range(12):
        counts = RequestCounts(requests=3 * now, shared_errors=2 * min(now, 4))
        rollout.step(Rollout("1", observe_s=5), {}, LocalVersion("ready", tried=counts), now)
        stages.append(rollout.state.stage)
    assert (stages[7], stages[11]) == (Stage.TRYING, Stage.ENDED)


@pytest.mark.parametrize(("model", "invalid"), [(OLD, 1), (NEW, 0)])
def test_a_request_that_is_too_large_counts_against_settings_but_not_against_a_version(model, invalid):
    site = TryingSite()
    with site.recorder.request("r", "till") as outcome:
        outcome.model = model
        outcome.status = 413
    assert site.state.version_counts[model.key].invalid == invalid


@pytest.mark.parametrize(
    ("outputs", "statuses", "stage"),
    [
        ("yz", [500], Stage.ENDED),
        ("z", [500], Stage.FAILED),
        ("z", [400] * 10, Stage.FAILED),
        ("z", [400, *[200] * 9], Stage.ENDED),
    ],
)
async def test_code_that_fails_after_a_call_blames_a_lost_output(outputs, statuses, stage):
    site = TryingSite(outputs=outputs)
    code = KnownModel(bytes(8), "gate", "1", True, (), kind_name="code")
    cause = InferenceRequest("outer", RoutingRequest(code), None, b"{}", monotonic_s() + 60)
    for status in statuses:
        await site.ask(200, 200, cause=run_of(cause))
        site.endings[code] = status
        await site.run(cause)
    assert site.judge() is stage
