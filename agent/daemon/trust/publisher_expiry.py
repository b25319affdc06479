"""Warns before the key of a publisher expires."""

from collections.abc import Iterator

from agent.daemon.core.expiry_notice import is_notice_due
from agent.daemon.core.findings import Audience, Finding
from agent.logic.catalog.catalog import Catalog
from agent.logic.identity.publishers import format_time
from agent.wire.documents.kinds import key_of
from agent.wire.documents.publisher import Publisher


def check_expiry(catalog: Catalog, now: float) -> Iterator[Finding]:
    """``now``: Unix time."""
    for publisher in catalog.of_kind(Publisher):
        entry = catalog.get(key_of(publisher))
        if entry is None or not (publisher.is_active and publisher.expires_at_s):
            continue
        if is_notice_due(entry.document.stamp.wall_ms / 1000, publisher.expires_at_s, now):
            yield Finding(
                "publisher-expiry",
                "advice",
                f"{publisher.owner} cannot publish after {format_time(publisher.expires_at_s)}; its models stay",
                f"atoll publisher change {publisher.owner} --expires 90d extends its key",
                scope="cluster",
                readers=~Audience.STATUS,
                alert_key=f"publisher expiry {publisher.owner}",
            )
