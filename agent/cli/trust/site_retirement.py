"""``atoll site retire``: takes a site's work from it, and only then excludes it from the cluster."""

import argparse
import contextlib
import sys
import time

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, clean, print_json
from agent.cli.shared.removal_warnings import (
    NAMES_SHOWN_MAX,
    as_json,
    holdings_of,
    print_unharmed,
    warn_first,
    warnings_of,
)
from agent.cli.shared.site_questions import SiteAsker
from agent.cli.trust.issuer_retirement import HandOver, hand_over, has_sites_left, plan_hand_over, print_sites
from agent.cli.trust.log_changes import append_entry, print_result
from agent.cli.trust.log_files import VerifiedTrustLog, from_agent, open_root
from agent.drivers.system.clock import monotonic_s, wall
from agent.foundation.errors import AtollError, NotFound, Refused, TooOld, UsageError
from agent.logic.identity.certificates import RootKey, key_id
from agent.logic.identity.trust_log_entries import RemoveIssuer
from agent.logic.identity.trust_log_signing import sign_entry, sign_revocation
from agent.wire.answers.backups import FleetBackups
from agent.wire.answers.holdings import HoldingRow
from agent.wire.answers.trust import IssuerRow
from agent.wire.questions import CLOSE_USAGE, DRAIN, NOTHING, PRIVACY_SUCCESSION, UNDRAIN

ASK_AGAIN_S = 0.5
HAND_OVER_S = 15.0
"""For the last usage, once no request is under way. A metered site reports on quotas every 10 s at most."""
USAGE_LEFT = "reports or quotas may lack its last usage; save it there with atoll usage --since DAY --csv"
CALLERS_LEFT = (
    "it goes on running its own models for callers that have no application in the catalog, and no report will have"
    " those requests; send them to another site, or stop this one"
)


def retire(args: argparse.Namespace) -> int:
    """Retire a site; 1 while other sites still need it. A second run goes on where the first has ended."""
    client, signer = admin_client(args), load_signer(args)
    known = from_agent(client)
    site, name = known.find(args.site)
    who = clean(name or site.hex()[:8])
    _refuse_own_site(known, site.hex(), who)
    if key_id(signer.public_key()) not in known.log.admins():
        raise Refused("this key is not an admin's", mend="give an admin's key with --admin-key FILE")
    successor = _successor(args, known, site)
    issuer = next((row for row in known.issuers if row.site == site.hex()), None)
    holdings = holdings_of(client, "retire", site=site.hex())
    result: Json = {"site": site.hex(), "name": name, "is_revoked": False, **as_json(holdings), "warnings": []}
    plan = plan_hand_over(client, who) if issuer else HandOver(issuers=[], warnings=[])
    held_backups = _warn_of_held_backups(client, name)
    plan.warnings += held_backups
    result["warnings"] = plan.warnings
    must_be_dispensable = _is_running(known, site.hex()) and not args.force
    if must_be_dispensable:
        _require_dispensable(who, holdings)
    root = open_root(args) if issuer else None
    warn_first(args, [*plan.warnings, *warnings_of(who, holdings)])
    print_unharmed(args, holdings)
    if issuer:
        hand_over(args, client, issuer, plan)
        result |= plan.items()
        _print_hand_over(args, plan, result, who)
        if has_sites_left(plan):
            return 1
    drained = _drain(args, known, site.hex(), checks_again=must_be_dispensable)
    result |= _settle_budgets(args, site.hex(), successor)
    usage_warnings = _close_usage(args, drained) if drained else []
    if issuer and root:
        _remove_issuer(client, issuer, root)
    known = from_agent(client)
    if site not in known.log.revoked():
        known = append_entry(
            client, known, lambda now: sign_revocation(now.log, site, args.reason, signer, wall(), name)
        )
    advice = _advise_on_machine(holdings, held_backups, usage_warnings)
    text = f"{who} is revoked{', and its issuer key removed' if issuer else ''}; {advice}"
    return print_result(args, known, text, result | {"is_revoked": True, "usage_warnings": usage_warnings})


def _refuse_own_site(known: VerifiedTrustLog, site: str, who: str) -> None:
    if any(row.self_ and row.id == site for row in known.sites):
        raise UsageError(
            f"{who} is this site itself",
            why="keys that are only on this machine would go with it",
            mend="run the command at a site that stays",
        )


def _is_running(known: VerifiedTrustLog, site: str) -> bool:
    return any(row.id == site and not row.is_away for row in known.sites)


def _print_hand_over(args: argparse.Namespace, plan: HandOver, result: Json, who: str) -> None:
    """Say how the issuer's sites have fared. JSON is printed only once, so only if the command ends here."""
    if not args.json:
        print_sites(plan, who)
    elif has_sites_left(plan):
        print_json(result)


def _advise_on_machine(holdings: list[HoldingRow], held_backups: list[str], usage_warnings: list[str]) -> str:
    may_hold_data = any(holding.action in ("refuse", "unknown") for holding in holdings)
    if may_hold_data or held_backups or USAGE_LEFT in usage_warnings:
        return "keep its disk until you have dealt with the warnings"
    return "you can switch its machine off"


def _warn_of_held_backups(client: AdminClient, name: str) -> list[str]:
    """The sites send their newest backup elsewhere by themselves, unless their settings allow no other holder."""
    try:
        rows = FleetBackups.read(client.get("/1/backups/fleet")).sites
    except AtollError:  # a site of 0.4 does not know, and a retirement must not depend on it
        return []
    owners = [clean(backup.name) for backup in rows if backup.held_at == [name]]
    if not owners:
        return []
    warning = (
        f"only {clean(name)} holds the last backup of {abridged(owners, NAMES_SHOWN_MAX)}; keep its disk until"
        " atoll backups list --all shows another holder, and take it out of their backups.sites"
    )
    return [warning]


def _successor(args: argparse.Namespace, known: VerifiedTrustLog, retired: bytes) -> str | None:
    if not args.successor:
        return None
    if args.no_successor:
        raise UsageError("--successor and --no-successor contradict each other", mend="give one of them")
    site, name = known.find(args.successor)
    if site == retired or not name or site in known.log.revoked():
        raise UsageError(f"{clean(args.successor)} cannot be the successor", mend="name a site that stays")
    return name


def _settle_budgets(args: argparse.Namespace, site: str, successor: str | None) -> Json:
    """This comes before the revocation, which would make other budgets wait for the answer."""
    if not (successor or args.no_successor):
        return {}
    wanted = PRIVACY_SUCCESSION.arguments(site=site, is_successor=bool(successor))
    spent = SiteAsker(args, successor).ask(PRIVACY_SUCCESSION, wanted).spent
    amounts = ", ".join(f"epsilon {epsilon} of {dataset}" for dataset, epsilon in spent.items())
    if amounts:
        print(clean(f"{successor or 'no site'} inherits {amounts}"), file=sys.stderr)
    elif successor:
        mend = f"if it has spent some, run atoll dataset confirm NAME --spent EPSILON at {clean(successor)}"
        print(f"atoll: WARNING: no epsilon is known of that site; {mend}", file=sys.stderr)
    return {"successor": successor, "spent": spent}


def _require_dispensable(name: str, holdings: list[HoldingRow]) -> None:
    if reasons := [clean(holding.text) for holding in holdings if holding.action == "refuse"]:
        raise Refused(
            f"requests would fail or data be lost without {name}",
            why=". Also: ".join(reasons),
            mend="deal with that first, or add --force",
        )


def _drain(args: argparse.Namespace, known: VerifiedTrustLog, site: str, *, checks_again: bool) -> str | None:
    """Return the site's name if it is drained."""
    name = next((row.name for row in known.sites if row.id == site), None)
    if name is None:
        return None  # it is no member, and its name may be another machine's by now
    drained = None
    is_kept = False
    with contextlib.suppress(AtollError):  # a site that is off has no requests
        is_kept = SiteAsker(args, name).ask(DRAIN, DRAIN.arguments()).is_kept
        drained = name
        if not args.json:
            print(f"{clean(name)} is drained; its requests get {args.grace:g} s to finish", file=sys.stderr)
        time.sleep(args.grace)
    if checks_again:  # another admin may be retiring the site that was to take over, or a sink may have failed
        try:
            _require_dispensable(clean(name), holdings_of(admin_client(args), "retire", site=site))
        except Refused:
            if not is_kept:  # a kept drain is an operator's, from before this command
                with contextlib.suppress(AtollError):
                    SiteAsker(args, name).ask(UNDRAIN, NOTHING)
            raise
    return drained


def _close_usage(args: argparse.Namespace, name: str) -> list[str]:
    """Print the warnings about the site's last usage, and return them."""
    warnings = _wait_for_usage(args, name)
    for warning in warnings:
        print(f"atoll: WARNING: {clean(name)}: {warning}", file=sys.stderr)
    return warnings


def _wait_for_usage(args: argparse.Namespace, name: str) -> list[str]:
    """Have the site end its requests and send their usage, and return the warnings.

    A drained site still answers its own applications, and no site listens to it after the revocation.
    """
    asker = SiteAsker(args, name)
    busy_until = monotonic_s() + args.timeout
    until = monotonic_s() + HAND_OVER_S
    has_told = args.json
    callers: list[str] = []
    while monotonic_s() < until:
        try:
            closed = asker.ask(CLOSE_USAGE, NOTHING)
        except (TooOld, NotFound):  # it keeps no usage, and reports say so
            return []
        except AtollError:
            pass
        else:
            callers = [CALLERS_LEFT] if closed.keeps_answering else []
            if closed.is_busy:
                until = min(monotonic_s(), busy_until) + HAND_OVER_S
                if not has_told:
                    print(f"waiting for the last requests of applications at {clean(name)}", file=sys.stderr)
                    has_told = True
            elif closed.is_handed_over:
                return callers
        time.sleep(ASK_AGAIN_S)
    return [USAGE_LEFT, *callers]


def _remove_issuer(client: AdminClient, issuer: IssuerRow, root: RootKey) -> None:
    def sign(known: VerifiedTrustLog) -> bytes:
        if late := [site.name for site in known.sites if site.issuer == issuer.id and site.id != issuer.site]:
            raise Refused(
                f"{abridged(late, NAMES_SHOWN_MAX)} turned up with certificates of that issuer", mend="run this again"
            )
        return sign_entry(known.log, RemoveIssuer(bytes.fromhex(issuer.id)), root.private_key, wall())

    append_entry(client, from_agent(client), sign)
