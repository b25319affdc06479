"""Stores which origins restrict the site's log, so that records about inputs go only where those inputs may."""

import asyncio
from contextlib import suppress

from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.system.clock import wall_s
from agent.drivers.telemetry.recent_log import keep_origins
from agent.wire.gateway_control_messages import RequestsEnded


def wire_log_origins(core: Core, inference: GatewayProcess) -> Feature:
    """Call it before others follow the gateway's reports: they rely on ``core.input_origins`` having the labels."""
    may_have_changed = asyncio.Event()

    def requests_ended(report: RequestsEnded) -> None:
        core.input_origins(report.origins)
        may_have_changed.set()

    inference.on_requests.append(requests_ended)

    async def keep_log_origins() -> None:
        kept = None
        while True:
            if (origins := {*core.input_origins()}) != kept:
                with suppress(OSError):  # tried again at the gateway's next report
                    await asyncio.to_thread(keep_origins, core.settings.recent_log, origins, wall_s())
                    kept = origins
            await may_have_changed.wait()
            may_have_changed.clear()

    return Feature(tasks=[keep_log_origins], reconfigure=[lambda _: may_have_changed.set()])
