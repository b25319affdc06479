"""Wires the site's history."""

import asyncio
from contextlib import suppress

from agent.config.holding_kinds import HISTORY
from agent.daemon.api.derived import answer_with, no_data
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.holdings import always
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.daemon.mesh.monthly_traffic import MonthlyTraffic
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.system.clock import wall_s
from agent.drivers.telemetry.recent_log import keep_origins
from agent.features.web_ui.daemon.history.machine_readings import Reading, read_machine
from agent.features.web_ui.daemon.history.site_history import SiteHistory
from agent.features.web_ui.drivers.history_file import HistoryFile
from agent.wire import questions
from agent.wire.gateway_control_messages import RequestsEnded

VIEWS = [View("history", "History", "history.js", "viewer", position=30)]


def wire_history(core: Core, inference: GatewayProcess, traffic: MonthlyTraffic, sensors: MachineSensors) -> Feature:
    """Record the requests, the traffic and the machine's readings, and what restricts them and the log."""
    history = SiteHistory(HistoryFile(core.settings.history_path, core.site.me), origins=core.input_origins)
    core.lifecycle.close_later(history.close)
    may_have_changed = asyncio.Event()

    def requests_ended(report: RequestsEnded) -> None:
        core.input_origins(report.origins)
        history.requests_ended(report)
        may_have_changed.set()

    inference.on_requests = requests_ended

    async def keep_log_origins() -> None:
        kept = None
        while True:
            if (origins := {*core.input_origins()}) != kept:
                with suppress(OSError):  # tried again at the gateway's next report
                    await asyncio.to_thread(keep_origins, core.settings.recent_log, origins, wall_s())
                    kept = origins
            await may_have_changed.wait()
            may_have_changed.clear()

    def read() -> Reading:
        return read_machine(traffic.read, core.site.swim.load, sensors.temperature_c)

    return Feature(
        holdings={HISTORY: always},
        views=VIEWS,
        questions=[answer_with(questions.HISTORY, history.answer)],
        checks=[no_data(lambda: [history.check()])],
        tasks=[lambda: history.follow_machine(read), history.keep_writing, keep_log_origins],
        reconfigure=[lambda _: may_have_changed.set()],
    )
