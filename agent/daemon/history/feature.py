"""Wires the site's history."""

from agent.daemon.admin_context import AdminContext
from agent.daemon.api.roles import View
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.history.machine_readings import Reading, read_machine
from agent.daemon.history.site_history import QUESTION, SiteHistory
from agent.drivers.database.history_file import HistoryFile

VIEWS = [View("history", "History", "history.js", "viewer", position=30)]


def wire_history(core: Core, parts: AdminContext, doctor: AdminDoctor) -> Feature:
    """``doctor`` also checks that the history is written."""
    history = SiteHistory(HistoryFile(core.settings.history_path, core.site.me))
    core.lifecycle.close_later(history.close)
    parts.inference.on_requests = history.requests_ended
    doctor.more_checks.append(history.check)

    def read() -> Reading:
        return read_machine(parts.traffic.read, core.site.swim.load, parts.sensors.temperature_c)

    return Feature(
        views=VIEWS,
        member_questions={QUESTION: history.answer},
        tasks=[lambda: history.follow_machine(read), history.keep_writing],
    )
