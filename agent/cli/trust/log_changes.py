"""Changes of the trust log: signed here with the operator's key, given to the cluster as an entry.

No key leaves this process, and no private key of a site comes into it.
"""

import argparse
import base64
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, clean, print_json
from agent.cli.shared.removal_warnings import NAMES_SHOWN_MAX, as_json, warn_first, warn_of_site
from agent.cli.trust.log_files import (
    VerifiedTrustLog,
    from_agent,
    from_file,
    load_log,
    open_root,
    submit,
    write_entries,
    write_log,
)
from agent.drivers.system.clock import wall
from agent.foundation.errors import Busy, NotFound, Refused, UsageError
from agent.foundation.ids import SiteId, short
from agent.logic.identity.issuer_certification import IssuerRequest, certify_request
from agent.logic.identity.reviews import id_of
from agent.logic.identity.trust_log_entries import AddAdmin, AddIssuer, RemoveIssuer, read_entry
from agent.logic.identity.trust_log_signing import sign_entry, sign_mend, sign_revocation
from agent.logic.identity.trust_log_tree import Branch, Fork
from agent.wire.answers.trust import CertifiedSite, IssuerRow, PackedIssuerRequest
from agent.wire.messagepack_codec import unpack

TRIES_MAX = 3
"""Somebody else may change the log between reading and writing."""
Sign = Callable[[VerifiedTrustLog], bytes]
"""Signs the entry that follows the log as it is now."""


def revoke(args: argparse.Namespace) -> int:
    """Have every site refuse this site's key, for ever."""
    client, signer = admin_client(args), load_signer(args)
    known = from_agent(client)
    site, name = known.find(args.site)
    who = f"{clean(name) if name else 'site'} ({short(site)})"
    if site in known.log.revoked():
        return print_result(args, known, f"{who} is revoked already", {"site": site.hex(), "name": name})
    if not args.yes and any(row.self_ and row.id == site.hex() for row in known.sites):
        raise UsageError(f"{who} is this site itself", mend="add --yes to shut it out of the cluster")
    holdings = warn_of_site(args, client, who, site.hex())

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return sign_revocation(now_known.log, site, args.reason, signer, wall(), name)

    known = append_entry(client, known, sign)
    kept = [row for row in known.issuers if row.site == site.hex()]
    text = f"{who} is revoked: refused here now, and by every other site as soon as it hears of it"
    if kept:
        text += (
            f"\nIt keeps issuer key {kept[0].id[:8]}, which still admits and renews others:\n"
            f"  atoll issuer remove {kept[0].id[:16]} --root-key FILE"
        )
    fields = {"site": site.hex(), "name": name, "is_issuer": bool(kept), **as_json(holdings)}
    return print_result(args, known, text, fields)


def add_issuer(args: argparse.Namespace) -> int:
    """Certify a member's issuer key with the root key."""
    if (args.site is None) == (args.request is None):
        raise UsageError("name exactly one site", mend="give its name or id, or --request FILE")
    client = admin_client(args)
    if args.request is not None:
        known = from_file(args.request)
        if not known.request:
            raise UsageError(f"{args.request} holds no request", mend="use atoll issuer request")
        packed = known.request
    else:
        known = from_agent(client)
        site, _ = known.find(args.site)
        packed = _request_of(client, site)
    request = unpack(IssuerRequest, packed)
    root = open_root(args)
    identity, entry = certify_request(request, known.log, root, wall())
    who = f"{clean(identity.claims.name)} ({short(identity.site)})"
    fields = {"site": identity.site.hex(), "name": identity.claims.name}
    if args.out is not None or args.request is not None:
        return write_entry(args, entry, f"{who} becomes an issuer when this is imported", fields)

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return certify_request(request, now_known.log, root, wall())[1]

    known = append_entry(client, known, sign)
    text = (
        f"{who} is an issuer: it admits and renews as soon as the log has reached it\n"
        "next       atoll token create there"
    )
    return print_result(args, known, text, fields)


def remove_issuer(args: argparse.Namespace) -> int:
    """Refuse an issuer's key and every certificate that it signed."""
    client = admin_client(args)
    known = load_log(args, client)
    row = find_issuer(known, args.issuer)
    issuer, name = bytes.fromhex(row.id), clean(row.name) if row.name else row.id[:8]
    locked = [site for site in known.sites if site.issuer == row.id]
    if not args.yes:
        _require_consent(known, name, locked)
    root = open_root(args)

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return sign_entry(now_known.log, RemoveIssuer(issuer), root.private_key, wall())

    fields = {"issuer": row.id, "name": row.name, "locked_out": [site.name for site in locked]}

    text = f"issuer {name} is removed: its key, and every certificate it signed, is refused"
    if locked:
        text += "\n" + _readmission(locked)
    pending = f"issuer {name} is removed when this is imported"
    return submit_or_write(args, client, known, sign, fields, done=text, pending=pending)


def request(args: argparse.Namespace) -> int:
    """Write this site's request, with the trust log, for where the root key is."""
    client = admin_client(args)
    write_log(client, args.out, _request_of(client, None))
    if args.out is not None and not args.json:
        print(f"written    {args.out}")
        print("next       where the root key is: atoll issuer add --request FILE --root-key KEY --out SIGNED")
        print("then       at any site: atoll trust import SIGNED")
    return 0


def mend(args: argparse.Namespace) -> int:
    """Decide which branch of a forked trust log is the log."""
    client = admin_client(args)
    known = load_log(args, client)
    fork = known.log.fork
    if fork is None:
        raise Refused("the trust log is not forked: there is nothing to mend")
    if not 1 <= args.keep <= len(fork.branches):
        raise UsageError(f"there is no branch {args.keep}", mend="see atoll trust")
    branch = fork.branches[args.keep - 1]
    warn_first(args, _lost_with_branches(fork, branch))
    root = open_root(args)

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return sign_mend(now_known.log, keep=branch.first, root=root.private_key, now=wall())

    fields = {"kept": branch.tip.hex(), "branches": len(fork.branches)}

    text = (
        f"the fork at height {fork.height} is mended: branch {args.keep} is kept, and revocations"
        " on the others stay in force\n"
        "Find out who signed the other branch: whoever has that key can do it again."
    )
    pending = "the fork is mended when this is imported"
    return submit_or_write(args, client, known, sign, fields, done=text, pending=pending)


def export(args: argparse.Namespace) -> int:
    """Write the trust log to a file."""
    write_log(admin_client(args), args.out)
    return 0


# --- parts ---------------------------------------------------------------------------------------
def _lost_with_branches(fork: Fork, kept: Branch) -> list[str]:
    """A warning for each admin and issuer that only a dropped branch has added."""
    staying = {read_entry(data)[1] for data in kept.entries}
    dropped = {read_entry(data)[1] for branch in fork.branches for data in branch.entries} - staying
    found = [
        (
            f"admin {short(id_of(action.key))} was added on another branch; to keep its resources, add it again: "
            f"atoll admin add {action.key.hex()}"
        )
        for action in dropped
        if isinstance(action, AddAdmin)
    ]
    found += [
        (
            f"the issuer at site {short(action.site)} was added on another branch, and admits and renews no more; "
            "add it again: atoll issuer add"
        )
        for action in dropped
        if isinstance(action, AddIssuer)
    ]
    return sorted(found)


def _request_of(client: AdminClient, site: SiteId | None) -> bytes:
    body = {"site": "" if site is None else site.hex()}
    return base64.b64decode(PackedIssuerRequest.read(client.post("/1/trust/issuer-request", body)).request)


def submit_or_write(
    args: argparse.Namespace,
    client: AdminClient,
    known: VerifiedTrustLog,
    sign: Sign,
    fields: Mapping[str, object],
    *,
    done: str,
    pending: str,
) -> int:
    """Submit the entry and print ``done``; with ``--out`` or ``--log``, write it out and print ``pending``."""
    if args.out is not None or args.log is not None:
        return write_entry(args, sign(known), pending, fields)
    return print_result(args, append_entry(client, known, sign), done, fields)


def append_entry(client: AdminClient, known: VerifiedTrustLog, sign: Sign) -> VerifiedTrustLog:
    """Sign and submit the next entry, again if somebody else was quicker; the log afterwards."""
    for _ in range(TRIES_MAX):
        head = known.log.head
        why = submit(client, (sign(known),))
        known = from_agent(client)
        if not why:
            return known
        if known.log.head == head:
            raise Refused("the entry was not accepted", why=why)
    raise Busy("the trust log keeps changing", mend="see who else changes it (atoll trust)")


def find_issuer(known: VerifiedTrustLog, text: str) -> IssuerRow:
    """Return the issuer with this name, or whose own id or site's id begins with the text."""
    found = [row for row in known.issuers if text == row.name]
    found = found or [row for row in known.issuers if row.id.startswith(text) or row.site.startswith(text)]
    if len(found) > 1:
        which = ", ".join(row.id[:16] for row in found)
        raise UsageError(f"{text} matches several issuers: {which}", mend="give the issuer's id")
    if not found:
        raise NotFound(f"there is no issuer {text}", mend="`atoll trust` lists them")
    return found[0]


def _require_consent(known: VerifiedTrustLog, name: str, locked: Sequence[CertifiedSite]) -> None:
    troubles = []
    if locked:
        names = abridged([site.name for site in locked], NAMES_SHOWN_MAX)
        troubles.append(f"{name} signed the certificates of these sites, so they are locked out: {names}")
    if away := [site.name for site in locked if site.is_away]:
        troubles.append(
            f"{abridged(away, NAMES_SHOWN_MAX)} cannot be reached, and cannot renew elsewhere before coming back"
        )
    if len(known.issuers) == 1:
        troubles.append("it is the last issuer: nobody can join or renew afterwards")
    if troubles:
        raise UsageError(
            f"removing issuer {name} shuts others out",
            why="; ".join(troubles),
            mend="run it again with --yes if you mean it; to keep them, move them to another"
            f" issuer first (`atoll issuer add NAME`, then `atoll issuer retire {name}`)\n" + _readmission(locked),
        )


def _readmission(locked: Sequence[CertifiedSite]) -> str:
    if not locked:
        return ""
    return (
        "To admit one of them again: `atoll token create --name NAME ...` at another issuer; then,"
        " at the site: stop the agent, move its state directory away, `atoll join TOKEN`."
    )


def write_entry(args: argparse.Namespace, entry: bytes, text: str, fields: Mapping[str, object]) -> int:
    """Write the signed entry where ``--out`` says, for ``atoll trust import``."""
    out: Path | None = args.out
    write_entries((entry,), out)
    if out is not None and args.json:
        print_json({**fields, "file": str(out)})
    elif out is not None:
        print(f"{text}\nwritten    {out}\nnext       at any site: atoll trust import {out}")
    return 0


def print_result(args: argparse.Namespace, known: VerifiedTrustLog, text: str, fields: Mapping[str, object]) -> int:
    """Say what was done: ``text`` to a person, ``fields`` to a script."""
    if args.json:
        print_json({**fields, "height": known.log.height, "head": known.log.head.hex()})
    else:
        print(text)
    return 0
