"""Wires the alerts."""

from agent.config.proxy_settings import proxy_of
from agent.daemon.alerts.alerting import Alerting
from agent.daemon.alerts.causes import Causes
from agent.daemon.api.derived import no_data
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.hardware.machine_sensors import MachineSensors


async def wire_alerts(core: Core, sensors: MachineSensors) -> Feature:
    """The findings of all features are causes of alerts."""
    causes = Causes(core, sensors)
    proxy = proxy_of(core.settings.network)
    alerting = await Alerting.open(core.settings.alerts, core.site, core.store, core.questions, causes.find, proxy)
    return Feature(
        routes=alerting.routes(),
        questions=alerting.questions(),
        slow_checks=[no_data(lambda: [alerting.check(), *alerting.check_reach(core.live_origins())])],
        tasks=[alerting.run],
        reconfigure=[lambda settings: alerting.reconfigure(settings.alerts)],
    )
