"""Warns before an application with an entry loses its last token for the fleet."""

import math
from collections.abc import Container, Iterable, Iterator
from datetime import UTC, datetime

from agent.daemon.core.expiry_notice import is_notice_due
from agent.daemon.core.findings import Audience, Finding
from agent.wire.answers.application_tokens import TokenRow


def check_expiry(tokens: Iterable[TokenRow], applications: Container[str], now: float) -> Iterator[Finding]:
    """``tokens``: the rows of ``atoll app token list``."""
    usable = [row for row in tokens if row.is_fleet and row.state != "revoked" and row.name in applications]
    usable.sort(key=lambda row: row.expires_at or math.inf)
    for name, last in {row.name: row for row in usable}.items():
        if not (ends_at := last.expires_at):
            continue
        if is_notice_due(last.created_at, ends_at, now):
            end = datetime.fromtimestamp(ends_at, UTC)
            yield Finding(
                "token-expiry",
                "advice",
                f"application {name} has no token for the cluster after {end:%Y-%m-%d %H:%M} UTC",
                f"atoll app token create {name} --fleet makes the next one",
                scope="cluster",
                readers=~Audience.STATUS,
                alert_key=f"token expiry {name}",
            )
