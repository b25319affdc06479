"""Wires the status, the doctor, the report, and the commands for the site as a whole."""

from dataclasses import dataclass

from agent.daemon.api.data_provenance import answer_with, itemized, no_data, open_to_members
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.health import limit_usage
from agent.daemon.health.commands import AdminCommands
from agent.daemon.health.doctor import AdminDoctor
from agent.daemon.health.drain import Drain
from agent.daemon.health.reload_and_restart import ReloadAndRestart
from agent.daemon.health.remote_admin_handlers import AdminQuestions
from agent.daemon.health.request_traffic import RequestTraffic
from agent.daemon.health.site_metrics import render_site
from agent.daemon.health.site_report import SiteReport
from agent.daemon.health.status import AdminStatus
from agent.daemon.models.feature import ModelsFeature
from agent.wire.questions import REPORT


@dataclass(kw_only=True, eq=False, repr=False)
class HealthFeature(Feature):
    """The health feature, with the parts that other features use."""

    commands: AdminCommands


def wire_health(core: Core, models: ModelsFeature) -> HealthFeature:
    """The status and the doctor also show the features that are added later."""
    settings, site = core.settings, core.site

    def list_findings(reader: Audience) -> list[Finding]:
        from agent.daemon.health.single_points import find_single_points  # noqa: PLC0415 - only the doctor needs it

        return [*core.findings(reader), *find_single_points(site)]

    commands, doctor = AdminCommands(core), AdminDoctor(list_findings)
    drain = Drain(settings.state_dir, core.driver.feed)
    status = AdminStatus(core, models.inference, commands, drain)
    report = SiteReport(status.status, lambda: site.swim.load, settings.state_dir)
    asked = AdminQuestions(settings, status, doctor, core.input_origins)
    restarting = ReloadAndRestart(site, core.reloading, core.lifecycle)
    traffic = RequestTraffic(core.input_origins)
    models.inference.on_requests.append(traffic.note)
    return HealthFeature(
        routes=[*status.routes(), *commands.routes(), *drain.routes(), *doctor.routes()],
        questions=[*asked.questions(), *drain.questions(), *restarting.questions(), answer_with(REPORT, report.answer)],
        checks=[no_data(restarting.checks)],
        slow_checks=[no_data(lambda: limit_usage.checks(limit_usage.uses(site, models.applications.here)))],
        status=itemized(traffic.status),
        metrics=[open_to_members(lambda: render_site(site, settings.state_dir))],
        reconfigure=[asked.reconfigure],
        commands=commands,
    )
