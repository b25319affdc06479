"""Whether this site hears and can call the other members, and whether a key is used twice."""

from agent.daemon.core.findings import Audience, Check, Finding, problem_if
from agent.daemon.core.site_names import NAMED_MAX, name_of
from agent.foundation.ids import SiteId
from agent.logic.site.mesh.duplicate_identities import MEND
from agent.logic.site.site import Site


def members_check(site: Site, certificate: Check) -> Finding:
    """``certificate`` may know why nobody is heard: this site may have been revoked."""
    others = [*site.swim.members()]
    if not site.is_isolated:
        return Finding("members", "ok", f"{len(others)} other sites known")
    named = ", ".join(name_of(site, other) for other in others[:NAMED_MAX]) + ", ..." * (len(others) > NAMED_MAX)
    why = [finding.evidence for finding in certificate() if finding.needs_attention]
    evidence = "; ".join([f"none of {len(others)} other sites is heard: {named}", *why])
    return Finding("members", "problem", evidence, "look at atoll peers --why")


def outbound_check(site: Site, found: dict[SiteId, str]) -> Finding:
    """``found``: the result of ``obstacles``. It is no alert, because a site that cannot be called says so itself."""
    named = [f"{name_of(site, member)}: {why}" for member, why in list(found.items())[:NAMED_MAX]]
    if len(found) > NAMED_MAX:
        named.append(f"and {len(found) - NAMED_MAX} more")
    if not found and not any(member.state == "alive" for member in site.swim.members().values()):
        return Finding("outbound-calls", "not_measured", "not tested, because no other site is alive")
    evidence = "; ".join(named) or "every living member can be called"
    remedy = "see atoll peers --why here, and atoll doctor there"
    return Finding("outbound-calls", problem_if(found), evidence, remedy, readers=Audience.DOCTOR)


def identity_check(site: Site, now: float) -> Finding:
    """Whether two processes use the key of one site."""
    found = site.duplicates.reports(now)
    evidence = "; ".join(found) or "no key is used by two processes"
    return Finding("identity", problem_if(found), evidence, MEND, "cluster", reasons=found)
