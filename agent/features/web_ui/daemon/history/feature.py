"""Wires the site's history."""

from agent.config.holding_kinds import HISTORY
from agent.daemon.api.data_provenance import answer_with, no_data
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.holdings import always
from agent.daemon.hardware.feature import HardwareFeature
from agent.daemon.mesh.feature import MeshFeature
from agent.daemon.models.feature import ModelsFeature
from agent.features.web_ui.daemon.history.live_history import LiveHistory
from agent.features.web_ui.daemon.history.machine_readings import Reading, read_machine
from agent.features.web_ui.daemon.history.site_history import SiteHistory
from agent.features.web_ui.drivers.history_file import HistoryFile
from agent.wire import questions

VIEWS = [
    View("overview", "Overview", "overview.js", "viewer", position=0, group=""),
    View("history", "History", "history.js", "viewer", position=62),
]


async def wire_history(core: Core) -> Feature:
    """Record the requests, the traffic and the machine's readings, and what restricts them."""
    traffic = core.get_feature(MeshFeature).traffic
    sensors = core.get_feature(HardwareFeature).sensors
    history = SiteHistory(HistoryFile(core.settings.history_path, core.site.me), origins=core.input_origins)
    core.lifecycle.close_later(history.close)
    live = LiveHistory(origins=core.input_origins)
    core.get_feature(ModelsFeature).inference.on_requests += [history.requests_ended, live.requests_ended]

    def read() -> Reading:
        return read_machine(traffic.read, core.site.swim.load, sensors.temperature_c)

    return Feature(
        holdings={HISTORY: always},
        views=VIEWS,
        questions=[answer_with(questions.HISTORY, history.answer), answer_with(questions.LIVE_REQUESTS, live.answer)],
        checks=[no_data(lambda: [history.check()])],
        tasks=[lambda: history.follow_machine(read), history.keep_writing],
    )
