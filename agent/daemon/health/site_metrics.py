"""Metrics of the site itself (members, certificate, clock, disk)."""

import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import agent
from agent.drivers.telemetry.prometheus_format import metric_family
from agent.foundation.ids import short
from agent.logic.site.site import Site

STATES = ("alive", "suspect", "dead", "left")


def render_site(site: Site, disk: Path) -> str:
    """The metrics in the Prometheus text format; ``disk``: a folder on the disk of the site's state."""
    claims, status = site.identity.claims, os.statvfs(disk)
    states = Counter[str](member.state for member in site.swim.members().values())
    states["alive"] += 1
    about = f'site="{claims.name}",id="{short(site.me)}",region="{claims.region}",version="{agent.__version__}"'
    gauges: tuple[tuple[str, str, Mapping[str, float]], ...] = (
        ("atoll_site_info", "This site and its version", {about: 1}),
        (
            "atoll_members",
            "Sites of the cluster as this one sees them",
            {f'state="{state}"': states[state] for state in STATES},
        ),
        (
            "atoll_certificate_expiry_timestamp_seconds",
            "When this site's certificate ends, Unix time",
            {"": round(site.identity.not_after.timestamp())},
        ),
        (
            "atoll_clock_ahead_seconds",
            "How far this clock is ahead of the members' median",
            {"": round(site.clock_ahead_s, 1)},
        ),
        (
            "atoll_disk_free_bytes",
            "Free space on the disk of the site's state",
            {"": status.f_bavail * status.f_frsize},
        ),
    )
    return "".join(metric_family(name, "gauge", text, samples) for name, text, samples in gauges)
