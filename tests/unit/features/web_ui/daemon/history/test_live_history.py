"""A site keeps the requests of its last five minutes."""

import base64

from agent.daemon.api.data_provenance import answering
from agent.features.web_ui.daemon.history.live_history import LiveHistory
from agent.logic.training.origin_policy import ANYONE
from agent.wire.gateway_control_messages import RequestsEnded
from agent.wire.history_points import LIVE_MODELS_MAX, LiveCurve, Requests
from agent.wire.messagepack_codec import unpack
from agent.wire.origin import Origin


class Site:
    def __init__(self):
        self.now, self.origins = 1000.0, []
        self.history = LiveHistory(lambda: self.now, lambda: self.origins)

    def report(self, took_s, **counts):
        self.now += took_s
        models = [(name, Requests(times=(count,)), Requests(times=(99,))) for name, count in counts.items()]
        whole = ("", Requests(times=(sum(counts.values()),)), Requests(times=(99,)))
        self.history.requests_ended(RequestsEnded(1000 * took_s, (*models, whole)))

    async def curve(self):
        return unpack(LiveCurve, base64.b64decode((await self.history.answer({}, ""))["curve"]))

    async def steps(self):
        return [(counted_ms, requests.count) for counted_ms, requests in (await self.curve()).steps]


async def test_steps_end_with_the_latest_report_and_lack_forwarded_requests():
    site = Site()
    site.report(2, ocr=3)
    site.report(8, ocr=1)
    assert (await site.steps())[-2:] == [(0, 0), (10_000, 4)]
    site.report(2, ocr=5)
    assert (await site.steps())[-2:] == [(10_000, 4), (2000, 5)]
    (model,) = (await site.curve()).models
    assert (model.name, model.requests.count, model.counts[-2:]) == ("ocr", 9, (4, 5))


async def test_a_silent_gateway_leaves_a_gap_and_old_requests_are_forgotten():
    site = Site()
    site.report(10, ocr=3)
    site.now += 20
    assert (await site.steps())[-3:] == [(10_000, 3), (0, 0), (0, 0)]
    for _ in range(40):
        site.report(10)
    assert await site.steps() == [(10_000, 0)] * 30
    assert len(site.history._steps) == 30


async def test_only_the_busiest_models_are_named():
    site = Site()
    site.report(10, **{f"m{count}": count for count in range(1, 31)})
    curve = await site.curve()
    assert (len(curve.models), curve.models[0].name, curve.has_more_models) == (LIVE_MODELS_MAX, "m30", True)


async def test_requests_under_a_residency_are_withheld_for_as_long_as_they_are_kept():
    site = Site()
    site.origins = [Origin("request", "", ("DE",))]
    site.report(10, ocr=3)
    site.origins = []
    with answering(ANYONE):
        assert (await site.history.answer({}, ""))["is_withheld"]
        assert await site.curve() == LiveCurve((), ())
        for _ in range(30):
            site.report(10)
        assert not (await site.history.answer({}, ""))["is_withheld"]
