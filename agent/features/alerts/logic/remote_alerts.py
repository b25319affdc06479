"""Tracks the open alerts of other sites, for Alertmanager, which forgets an alert unless it is repeated.

A site without ``[alerts]`` confirms its open alerts to the site that delivers its messages. The delivering site
therefore stores nothing, and another site can take its place.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from agent.features.alerts.logic.alerts import DAY_S, Alert
from agent.features.alerts.logic.messages import CAUSES_SHOWN

REPEAT_S: Final = 120.0
"""Pause between two repeats to Alertmanager."""
CONFIRM_S: Final = 600.0
"""Pause between two confirmations by a site; long, because the site may pay for its traffic."""
CONFIRMED_S: Final = 3 * CONFIRM_S
UNCONFIRMED_S: Final = DAY_S
"""How long an alert is repeated without a confirmation.

Sites of earlier releases confirm nothing, and may tell a different site that a cause is over.
"""
OVER_S: Final = 300.0
"""How long the end of an alert is repeated, as Alertmanager asks of its clients."""


def is_repeated(alert: Alert, wall_s: float) -> bool:
    """Whether an alert is open, or was so until lately."""
    return alert.is_open or abs(wall_s - alert.at_s) < OVER_S


@dataclass(frozen=True, slots=True)
class _Heard:
    alert: Alert
    until: float


class RemoteAlerts:
    """The alerts of other sites, at most ``CAUSES_SHOWN`` of each."""

    def __init__(self) -> None:
        self._sites: dict[str, dict[str, _Heard]] = {}

    def told(self, site: str, alerts: Iterable[Alert], now: float) -> None:
        """Note a message of ``site`` that says that these alerts have begun or are over."""
        self._add(site, alerts, now + UNCONFIRMED_S, now + OVER_S)

    def confirmed(self, site: str, alerts: Iterable[Alert], now: float) -> None:
        """Note that these alerts are all that are open at ``site``."""
        known = self._sites.get(site, {})
        self._sites[site] = {key: heard for key, heard in known.items() if not heard.alert.is_open}
        self._add(site, alerts, now + CONFIRMED_S, now + OVER_S)

    def _add(self, site: str, alerts: Iterable[Alert], open_until: float, over_until: float) -> None:
        known = self._sites.setdefault(site, {})
        for alert in alerts:
            known.pop(alert.cause.key, None)
            known[alert.cause.key] = _Heard(alert, open_until if alert.is_open else over_until)
        self._sites[site] = dict([*known.items()][-CAUSES_SHOWN:])

    def current(self, now: float) -> Iterator[tuple[str, Alert]]:
        """What to repeat, each with its site."""
        for site, known in tuple(self._sites.items()):
            self._sites[site] = kept = {key: heard for key, heard in known.items() if now < heard.until}
            if not kept:
                del self._sites[site]
            yield from ((site, heard.alert) for heard in kept.values())
