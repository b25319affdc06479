"""Wires the site's history."""

from agent.config.holding_kinds import HISTORY
from agent.daemon.api.derived import itemized, no_data
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.holdings import always
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.daemon.history.machine_readings import Reading, read_machine
from agent.daemon.history.site_history import QUESTION, SiteHistory
from agent.daemon.mesh.monthly_traffic import MonthlyTraffic
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.drivers.database.history_file import HistoryFile

VIEWS = [View("history", "History", "history.js", "viewer", position=30)]


def wire_history(core: Core, inference: GatewayProcess, traffic: MonthlyTraffic, sensors: MachineSensors) -> Feature:
    """Record the requests, the traffic and the machine's readings."""
    history = SiteHistory(HistoryFile(core.settings.history_path, core.site.me), origins=core.live_origins)
    core.lifecycle.close_later(history.close)
    inference.on_requests = history.requests_ended

    def read() -> Reading:
        return read_machine(traffic.read, core.site.swim.load, sensors.temperature_c)

    return Feature(
        holdings={HISTORY: always},
        views=VIEWS,
        member_questions={QUESTION: itemized(history.answer)},
        checks=[no_data(lambda: [history.check()])],
        tasks=[lambda: history.follow_machine(read), history.keep_writing],
    )
