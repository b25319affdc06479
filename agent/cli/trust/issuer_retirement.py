"""``atoll issuer retire``: moves renewals and enrolment from one issuer to the others."""

import argparse
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from agent.cli.shared.catalog_document_submission import find_body, load_signer, submit_bodies
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.removal_warnings import warn_first
from agent.cli.shared.site_questions import SiteAsker
from agent.cli.trust.enrolment_keys import read_enrolment
from agent.cli.trust.log_changes import find_issuer
from agent.cli.trust.log_files import from_agent, read_trust
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import AtollError, Refused, TooOld
from agent.foundation.json_object import JsonObject
from agent.wire.answers.enrolment import Enrolment
from agent.wire.answers.trust import IssuerRow
from agent.wire.documents.retired_issuer import ID_DIGITS, RETIREMENT, RetiredIssuer
from agent.wire.questions import COPY_ADMISSIONS, NOTHING, RENEW, SYNC_CERTIFICATES

PAUSE_S, PAUSE_S_MAX = 1.0, 10.0
AT_ONCE_MAX = 8
"""Sites that are asked at the same time, so that the remaining issuers are not flooded."""


class HandOver(JsonObject):
    """How far an issuer's work has passed to the others; these are keys of ``--json``."""

    issuers: list[str]
    """Those that take over."""
    warnings: list[str]
    moved: Sequence[str] = ()
    off: Sequence[str] = ()
    waiting: dict[str, str] | None = None
    """Why each site still needs the issuer."""


def retire(args: argparse.Namespace) -> int:
    """Retire an issuer, and wait for the running sites; 1 while another site still has its certificate."""
    client = admin_client(args)
    issuer = find_issuer(from_agent(client), args.issuer)
    name = clean(issuer.name or issuer.id[:8])
    result: Json = {"issuer": issuer.id, "name": issuer.name, "is_retired": not args.undo}
    if args.undo:
        _publish(args, client, issuer, is_retired=False)
        if args.json:
            print_json(result)
        else:
            print(f"{name} admits sites and renews certificates again")
        return 0
    plan = plan_hand_over(client, name)
    warn_first(args, plan.warnings)
    hand_over(args, client, issuer, plan)
    if args.json:
        print_json(result | plan)
    else:
        print_sites(plan, name)
        if not has_sites_left(plan):
            print(f"next       with the root key: atoll issuer remove {name}")
            print(f"           or, if its machine goes too: atoll site retire {name}")
    return int(has_sites_left(plan))


def plan_hand_over(client: AdminClient, name: str) -> HandOver:
    """Return the ``issuers`` that take over, and ``warnings``; raises ``Refused`` if there is no such issuer."""
    enrolment = read_enrolment(client)
    return HandOver(issuers=_successors(enrolment, name), warnings=_key_warnings(enrolment, name))


def hand_over(args: argparse.Namespace, client: AdminClient, issuer: IssuerRow, plan: HandOver) -> None:
    """Carry out a plan of ``plan_hand_over``, and add the sites that are ``moved``, ``off`` and ``waiting`` to it."""
    _publish(args, client, issuer, is_retired=True)
    _move_sites(args, client, issuer, plan)
    for other in plan.issuers if read_enrolment(client).keys_ else ():
        if why := _copy_admissions(args, other, issuer.name):
            text = f"{other} may not know how many machines {issuer.name} has enrolled: {why}"
            plan.warnings.append(text)
            print(f"atoll: WARNING: {clean(text)}", file=sys.stderr)


def has_sites_left(result: HandOver) -> bool:
    """Whether removing the issuer now would lock sites out."""
    return bool(result.off or result.waiting)


def _publish(args: argparse.Namespace, client: AdminClient, issuer: IssuerRow, *, is_retired: bool) -> None:
    signer, wanted = load_signer(args), RetiredIssuer(RETIREMENT, issuer.id[:ID_DIGITS], is_active=is_retired)
    if find_body(client, RetiredIssuer, RETIREMENT, wanted.name) != wanted:
        submit_bodies(client, signer, [wanted])


def _successors(enrolment: Enrolment, name: str) -> list[str]:
    """Return the names of the issuers that take over; raises ``Refused`` if there is none."""
    others = [issuer for issuer in enrolment.issuers if issuer.name != name]
    if found := [other.name for other in others if not other.problem and not other.is_hidden]:
        return found
    reasons = [other.problem or f"other sites cannot call {other.name}" for other in others]
    raise Refused(
        f"no issuer can take over from {name}",
        why="; ".join(reasons) or "it is the only working issuer",
        mend="make a running site that others can call an issuer: atoll issuer add NAME",
    )


def _key_warnings(enrolment: Enrolment, name: str) -> list[str]:
    return [
        f"images with the enrolment key {key.name} {'know' if key.addresses else 'may know'} no address of a"
        f" running site other than {name}; give its address to another site, or put a new key into the images"
        for key in enrolment.keys_
        if key.state in ("valid", "unreachable") and set(key.reached_at) <= {name}
    ]


def _move_sites(args: argparse.Namespace, client: AdminClient, issuer: IssuerRow, plan: HandOver) -> None:
    """Have the issuer's running sites renew, and all running sites learn the new certificates, within the timeout.

    A site that knows only a member's old certificate would drop that member when the issuer is removed.
    """
    until = monotonic_s() + args.timeout
    running = {site.name: site for site in read_trust(client).sites if not site.is_away}
    own = [name for name, site in running.items() if site.issuer == issuer.id]
    if own and not args.json:
        print(f"waiting for the new certificates of running sites: {len(own)}", file=sys.stderr)
    waiting = _repeat(client, own, partial(_renew, args, issuer), until)
    moved = set(own) - waiting.keys()
    waiting = waiting or _repeat(client, list(running), partial(_sync, args, issuer), until)
    left = [site for site in read_trust(client).sites if site.issuer == issuer.id]
    away = [site for site in left if site.is_away]
    late = (site.name for site in left if not site.is_away and site.name not in running)
    waiting |= dict.fromkeys(late, "it has started meanwhile, and has not renewed yet")
    plan.moved = sorted(moved - {site.name for site in away})
    plan.off = [site.name for site in away if site.id != issuer.site]
    plan.waiting = waiting


def _repeat(client: AdminClient, sites: list[str], attempt: Callable[[str], str], until: float) -> dict[str, str]:
    """Try each site until ``attempt`` gives no reason or the site stops; returns the reasons that remain in the end."""
    waiting = dict.fromkeys(sites, "the time was up before it was asked")

    def in_time(site: str) -> str:
        try:
            return attempt(site) if monotonic_s() < until else waiting[site]
        except AtollError as error:
            return str(error)

    pause_s = PAUSE_S
    with ThreadPoolExecutor(AT_ONCE_MAX) as pool:
        while waiting and monotonic_s() < until:
            time.sleep(pause_s)  # also at first, for the retirement to reach the sites
            pause_s = min(1.5 * pause_s, PAUSE_S_MAX)
            reasons = dict(zip(waiting, pool.map(in_time, waiting), strict=True))
            running = {site.name for site in read_trust(client).sites if not site.is_away}
            waiting = {site: why for site, why in reasons.items() if why and site in running}
    return waiting


def _renew(args: argparse.Namespace, issuer: IssuerRow, site: str) -> str:
    asker = SiteAsker(args, site)
    asker.ask(RENEW, NOTHING)
    synced = asker.ask(SYNC_CERTIFICATES, NOTHING)
    return "it has not heard of the retirement yet" if synced.issuer == issuer.id else ""


def _sync(args: argparse.Namespace, issuer: IssuerRow, site: str) -> str:
    try:
        count = SiteAsker(args, site).ask(SYNC_CERTIFICATES, NOTHING).members.get(issuer.id)
    except TooOld:
        return ""
    return f"it has not seen the new certificates of {count} sites yet" if count else ""


def _copy_admissions(args: argparse.Namespace, site: str, retired: str) -> str:
    """Return why the site has not copied the admissions of the retired issuer; empty if it has."""
    try:
        copied = SiteAsker(args, site).ask(COPY_ADMISSIONS, NOTHING)
    except AtollError as error:
        return str(error)
    for group in copied.unanswered:
        if retired in group.sites:
            return f"no response from {retired}: {group.why}"
    return ""


def print_sites(result: HandOver, name: str) -> None:
    """Print how far the hand-over has come."""
    print(f"{name} issues no more certificates: sites now join and renew at {clean(', '.join(result.issuers))}")
    for word, sites in (("moved", result.moved), ("off", result.off)):
        if sites:
            print(f"{word:10} {', '.join(map(clean, sites))}")
    for site, why in (result.waiting or {}).items():
        print(f"waiting    {clean(site)}: {clean(why)}")
    if has_sites_left(result):
        print(
            f"next       keep {name} running, so that the remaining sites find the other issuers; then run this again"
        )
    if result.off:
        print("           for a site that will not come back: atoll site revoke NAME")
