"""What wakes the alerts."""

from dataclasses import replace
from typing import Final

from aiohttp import web

from agent.config.settings import SiteSettings
from agent.daemon.core.dormant_feature import WAKE, Dormant
from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding
from agent.features.alerts.settings import AlertsSection
from agent.logic.site.restored_state import SiteCapabilities
from agent.wire.questions import ALERTS, STILL_WRONG, TELL_OPERATOR

STORED_KEY: Final = "alerts"
"""The row of the table ``meta`` with what was told, and what still waits."""


def announce_alerts(capabilities: SiteCapabilities, settings: SiteSettings) -> SiteCapabilities:
    """Tell other sites whether this one sends alerts, so that only one reports what all find."""
    return replace(capabilities, sends_alerts=settings.get_section(AlertsSection).is_on)


def _is_used(core: Core) -> bool:
    """A site without receivers gives its alerts to one that has some."""
    members = core.site.swim.members().values()
    return core.settings.get_section(AlertsSection).is_on or any(member.record.sends_alerts for member in members)


DORMANT: Final = Dormant(
    is_used=_is_used,
    stored_keys=[STORED_KEY],
    routes=[web.post("/1/alerts/test", WAKE)],
    questions=[ALERTS, TELL_OPERATOR, STILL_WRONG],
    slow_findings=[
        Finding("alerts", "ok", "sent to nobody", "atoll alert test says what helps", readers=Audience.DOCTOR)
    ],
)
