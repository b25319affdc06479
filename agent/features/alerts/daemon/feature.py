"""Wires the alerts."""

from agent.config.proxy_settings import proxy_of
from agent.daemon.api.data_provenance import no_data
from agent.daemon.core.feature_interface import Core, Feature
from agent.daemon.hardware.feature import HardwareFeature
from agent.features.alerts.daemon.alerting import Alerting
from agent.features.alerts.daemon.causes import Causes
from agent.features.alerts.settings import AlertsSection
from agent.logic.site.entries_in_force import list_entries
from agent.wire.origin import Origin
from agent.wire.residency_matching import is_within


def wire_alerts(core: Core) -> Feature:
    """The findings of all features are causes of alerts."""
    causes = Causes(core, core.get_feature(HardwareFeature).sensors)
    proxy = proxy_of(core.settings.network)
    part = core.settings.get_section(AlertsSection)
    alerting = Alerting(part, core.site, core.store, core.questions, causes.find, proxy, core.lifecycle.started_at)
    return Feature(
        routes=alerting.routes(),
        questions=alerting.questions(),
        slow_checks=[no_data(lambda: [alerting.check(), *alerting.check_reach(_list_origins(core))])],
        resume=alerting.resume,
        tasks=[alerting.run],
        reconfigure=[lambda settings: alerting.reconfigure(settings.get_section(AlertsSection))],
    )


def _list_origins(core: Core) -> list[Origin]:
    """Return what this site's alerts can be about, with the applications whose residency includes it."""
    site = core.site
    place = site.identity.claims.jurisdiction
    labels = {entry.residency for entry in list_entries(site).values() if entry.residency}
    served = [Origin("request", residency=label) for label in labels if is_within(place, label, site.identities.groups)]
    return [*core.live_origins(), *served]
