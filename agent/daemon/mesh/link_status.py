"""Shows what this site has measured of its links."""

from agent.daemon.core.findings import Audience, Finding
from agent.foundation.link_limits import DISTANT_S
from agent.logic.membership.swim import Swim
from agent.wire.answers.status import Link


def link_summary(swim: Swim, setting: str) -> Link:
    """For ``atoll status``."""
    link_s = swim.own_link_s
    return Link(
        setting=setting,
        round_trip_ms=None if link_s is None else round(1000 * link_s, 1),
        distant_sites=_count_distant(swim),
    )


def link_checks(swim: Swim, setting: str) -> list[Finding]:
    """Return what was measured, and whether ``[membership] link`` fits it; nothing for a site without members."""
    if not swim.members():
        return []
    if (link_s := swim.own_link_s) is None:
        return [Finding("link", "not_measured", "no round trip to a living site is measured yet")]
    evidence = f"a round trip to the nearest site takes {1000 * link_s:.1f} ms"
    if setting == "lan" and link_s >= DISTANT_S:
        evidence += ', but link = "lan" keeps the timeouts and the pace of a LAN, which takes gigabytes a month'
        return [Finding("link", "advice", evidence, "remove link from [membership]", readers=Audience.DOCTOR)]
    if distant := _count_distant(swim):
        evidence += f"; sites outside this LAN, which are probed less often: {distant}"
    return [Finding("link", "ok", evidence)]


def _count_distant(swim: Swim) -> int:
    return sum(member.is_distant and member.state == "alive" for member in swim.members().values())
