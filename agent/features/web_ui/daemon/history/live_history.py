"""The last five minutes of this site's requests in fine steps, for the overview. They are kept only in memory."""

import base64
from collections.abc import Callable, Mapping
from typing import Any

from agent.daemon.api.data_provenance import NO_DATA, RECIPIENT, Origins
from agent.drivers.system.clock import monotonic_s
from agent.wire.gateway_control_messages import ENDED_MODELS_MAX, RequestsEnded
from agent.wire.history_points import (
    LIVE_MODELS_MAX,
    LIVE_STEP_S,
    LIVE_STEPS,
    NO_REQUESTS,
    WHOLE_SITE,
    LiveCurve,
    LiveModel,
    Requests,
)
from agent.wire.messagepack_codec import pack
from agent.wire.origin import Origin
from agent.wire.question_types import History


class _Step:
    def __init__(self) -> None:
        self.counted_ms = 0
        self.requests: dict[str, Requests] = {}
        """Those of the site's applications, by model and for ``WHOLE_SITE``."""
        self.origins: set[Origin] = set()


class LiveHistory:
    """Its steps follow the monotonic clock, as the gateway's reports do, so a report lies within one step."""

    def __init__(self, now: Callable[[], float] = monotonic_s, origins: Origins = NO_DATA) -> None:
        """``origins``: of the data that the site's requests may carry."""
        self._now, self._origins = now, origins
        self._steps: dict[int, _Step] = {}

    def requests_ended(self, report: RequestsEnded) -> None:
        """Add a report of the gateway."""
        number = int((self._now() - report.took_ms / 2000) // LIVE_STEP_S)
        self._steps = {kept: step for kept, step in self._steps.items() if kept > number - LIVE_STEPS}
        step = self._steps.setdefault(number, _Step())
        step.counted_ms += report.took_ms
        step.origins.update(self._origins())
        for model, own, _ in report.models:
            has_room = model in step.requests or model == WHOLE_SITE or len(step.requests) < ENDED_MODELS_MAX
            if own.count and has_room:
                step.requests[model] = step.requests.get(model, NO_REQUESTS).plus(own)

    async def answer(self, _arguments: Mapping[str, Any], _by: str) -> History:
        """The ``LiveCurve``, packed and in base64. It has no steps if the requests are withheld."""
        origins = {*self._origins()}.union(*(step.origins for step in self._steps.values()))
        is_withheld = not RECIPIENT.get().may_get(origins, "load")
        curve = LiveCurve((), ()) if is_withheld else self._make_curve()
        return {"curve": base64.b64encode(pack(curve)).decode(), "is_withheld": is_withheld}

    def _make_curve(self) -> LiveCurve:
        last = int(self._now() // LIVE_STEP_S)
        if last not in self._steps:
            last -= 1  # the gateway has not reported the present step yet, which is no gap
        steps = [self._steps.get(number) or _Step() for number in range(last - LIVE_STEPS + 1, last + 1)]
        totals: dict[str, Requests] = {}
        for step in steps:
            for model, requests in step.requests.items():
                totals[model] = totals.get(model, NO_REQUESTS).plus(requests)
        busiest = sorted(totals.keys() - {WHOLE_SITE}, key=lambda model: (-totals[model].count, model))
        return LiveCurve(
            tuple((step.counted_ms, step.requests.get(WHOLE_SITE, NO_REQUESTS)) for step in steps),
            tuple(
                LiveModel(model, totals[model], tuple(step.requests.get(model, NO_REQUESTS).count for step in steps))
                for model in busiest[:LIVE_MODELS_MAX]
            ),
            has_more_models=len(busiest) > LIVE_MODELS_MAX,
        )
