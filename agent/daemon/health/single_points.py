"""Advice of the doctor about the sites without which the whole cluster loses something.

It reads all members, so only the doctor runs it. It is no alert, because a small cluster may be meant to be so.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.site_names import name_of, name_some
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.foundation.ids import JobId, SiteId
from agent.logic.election.committee_selection import choose_committee
from agent.logic.membership.member import REACHABLE
from agent.logic.membership.member_addresses import can_relay, is_hidden
from agent.logic.site.jobs import seat_of
from agent.logic.site.site import Site
from agent.wire.membership_records import SiteRecord

_ANY_JOB: Final = JobId("doctor")
"""The job decides which sites are in its committee, but not whether there is only one."""
_ADD_SITE: Final = "add a site that others can call, on an unmetered link: `atoll site add NAME`"


def find_single_points(site: Site) -> list[Finding]:
    """Return no advice for a site that is alone or hears nobody: nothing depends on it, or it cannot tell."""
    members = [member for member in site.swim.members().values() if not site.identities.is_gone(member.site)]
    if not members or site.is_isolated:
        return []
    running = [site.swim.record, *(member.record for member in members if member.state in REACHABLE)]
    stopped = [member.record for member in members if member.state not in REACHABLE]
    return [finding for check in (_issuer, _hub, _voter) for finding in check(site, running, stopped)]


def _issuer(site: Site, running: Sequence[SiteRecord], stopped: Sequence[SiteRecord]) -> Iterator[Finding]:
    retired = retired_issuers(site)
    issuers = {SiteId(holder.site or key) for key, holder in site.trust.holders().items() if key not in retired}
    issuers = {issuer for issuer in issuers if not site.identities.is_gone(issuer)}
    spare = [record for record in stopped if record.site in issuers]
    if len(working := issuers - {record.site for record in spare}) == 1:
        (only,) = working
    elif len(issuers) == 1:
        (only,), spare = issuers, []
    else:
        return
    able = [name_of(site, record.site) for record in running if record.site != only and not is_hidden(record)]
    remedy = f"with the root key: `atoll issuer add {min(able, default='NAME')}`"
    yield _advice(
        "single-issuer",
        f"{name_of(site, only)} is the only {'running ' * bool(spare)}issuer; while it is down, no site can join,"
        " and the sites disconnect when their certificates expire",
        _start(site, spare) or (remedy if able else f"{_ADD_SITE}; then, {remedy}"),
    )


def _hub(site: Site, running: Sequence[SiteRecord], stopped: Sequence[SiteRecord]) -> Iterator[Finding]:
    hubs = [record.site for record in running if can_relay(record)]
    if len(hubs) != 1:
        return
    others = [record for record in (*running, *stopped) if record.site != hubs[0]]
    hidden = [record.site for record in others if is_hidden(record)]
    if hidden and len(others) > 1:  # a hub with one other site relays nothing
        spare = [record for record in stopped if can_relay(record)]
        yield _advice(
            "single-hub",
            f"{name_of(site, hubs[0])} is the only {'running ' * bool(spare)}hub; while it is down, other sites cannot"
            f" reach those behind NAT: {name_some(site, hidden)}",
            _start(site, spare) or _ADD_SITE,
        )


def _voter(site: Site, running: Sequence[SiteRecord], stopped: Sequence[SiteRecord]) -> Iterator[Finding]:
    if len(committee := _choose_committee(site, running)) == 1:
        is_for_now = len(_choose_committee(site, [*running, *stopped])) > 1
        yield _advice(
            "single-voter",
            f"a new training job gets a committee of one site, such as {name_of(site, committee[0])}, and stops while"
            " that site is down; serving models needs no votes",
            _start(site, stopped) if is_for_now else _ADD_SITE,
        )


def _choose_committee(site: Site, records: Sequence[SiteRecord]) -> tuple[SiteId, ...]:
    known = (
        (site.identity if record.site == site.me else site.identities.get(record.site), record) for record in records
    )
    return choose_committee(_ANY_JOB, [seat_of(identity, record) for identity, record in known if identity])


def _start(site: Site, stopped: Sequence[SiteRecord]) -> str:
    names = name_some(site, [record.site for record in stopped])
    return names and f"start the agent of {names}: `systemctl start atoll` there"


def _advice(code: str, evidence: str, remedy: str) -> Finding:
    return Finding(code, "advice", evidence, remedy, readers=Audience.DOCTOR)
