"""Wires the alerts."""

from agent.daemon.admin_context import AdminContext
from agent.daemon.alerts.alerting import Alerting
from agent.daemon.alerts.causes import Causes
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.health.doctor import AdminDoctor


async def wire_alerts(core: Core, parts: AdminContext, doctor: AdminDoctor) -> Feature:
    """What ``doctor`` finds is a cause of alerts, and it also checks that they are delivered."""
    causes = Causes(core.settings, parts, doctor)
    alerting = await Alerting.open(core.settings.alerts, core.site, core.store, core.questions, causes.find)
    doctor.more_checks.append(alerting.check)
    return Feature(
        routes=alerting.routes(),
        member_questions=alerting.questions(),
        tasks=[alerting.run],
        reconfigure=[lambda settings: alerting.reconfigure(settings.alerts)],
    )
