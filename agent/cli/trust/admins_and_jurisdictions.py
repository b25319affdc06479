"""Entries of the trust log about admins and jurisdictions, signed with the root key.

An admin's private key is made where it is used and stays there; what travels is its public key.
"""

import argparse
import re
from collections.abc import Sequence

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.cli.shared.catalog_document_submission import unpack_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, print_json
from agent.cli.shared.removal_warnings import NAMES_SHOWN_MAX, warn_first
from agent.cli.trust.log_changes import print_result, submit_or_write
from agent.cli.trust.log_files import VerifiedTrustLog, from_agent, load_log, open_root
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.foundation.errors import NotFound, UsageError
from agent.logic.catalog.document_lifetime import is_withdrawn
from agent.logic.identity.certificates import key_id
from agent.logic.identity.document_signing import labels_of
from agent.logic.identity.jurisdiction_parsing import check_labels
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_entries import Action, AddAdmin, SetGroup, SetJurisdictions
from agent.logic.identity.trust_log_signing import sign_entry
from agent.wire.answers.catalog import Documents

EU = (
    "AT",
    "BE",
    "BG",
    "CY",
    "CZ",
    "DE",
    "DK",
    "EE",
    "ES",
    "FI",
    "FR",
    "GR",
    "HR",
    "HU",
    "IE",
    "IT",
    "LT",
    "LU",
    "LV",
    "MT",
    "NL",
    "PL",
    "PT",
    "RO",
    "SE",
    "SI",
    "SK",
)
COUNTRIES = {"EU": EU, "EEA": (*EU, "IS", "LI", "NO")}
"""ISO 3166-1 codes of the members of the Union and of the Economic Area in November 2026. They are copied into
the trust log: what the law changes later, the operator changes there."""
_ID = re.compile("[0-9a-f]{8,64}")
KEY_BYTES = 32
"""A raw Ed25519 public key."""


def make_key(args: argparse.Namespace) -> int:
    """Make an admin key here, and print its public key."""
    public = keystore.make_admin(args.out.resolve()).public_key()
    text, who = public.public_bytes_raw().hex(), key_id(public).hex()
    if args.json:
        print_json({"public": text, "admin": who, "file": str(args.out)})
        return 0
    print(f"written    {args.out} (keep it secret; --admin-key FILE signs with it)")
    print(f"admin      {who[:16]}")
    print(f"next       where the root key is: atoll admin add {text}")
    print(f"           or, for training jobs only, have an admin run: atoll submitter add NAME {text}")
    print(f"           or, for some models only: atoll publisher add NAME {text} --models PATTERNS")
    print(f"           or, for reviews of code only: atoll reviewer add NAME {text}")
    return 0


def add(args: argparse.Namespace) -> int:
    """Let an admin's key sign."""
    public = public_key(args.key)
    who = key_id(public)
    text = f"admin {who.hex()[:8]} may sign models, jobs and revocations"
    known = load_log(args, admin_client(args))
    if who in known.log.admins() and args.name in (None, known.log.admin_names().get(who)):
        text = f"admin {who.hex()[:8]} may sign already"
        return print_result(args, known, text, {"admin": who.hex()})
    if args.name:
        _check_name(known.log, who, args.name)
    action = AddAdmin(public.public_bytes_raw(), args.name or "")
    return _change(args, action, text, {"admin": who.hex()})


def set_name(args: argparse.Namespace) -> int:
    """Give an admin a name, or another one."""
    log = load_log(args, admin_client(args)).log
    who = find_admin(log, args.admin)
    _check_name(log, who, args.name)
    action = AddAdmin(log.admins()[who].public_bytes_raw(), args.name)
    return _change(
        args, action, f"admin {who.hex()[:8]} is called {args.name}", {"admin": who.hex(), "name": args.name}
    )


def find_admin(log: TrustLog, text: str) -> bytes:
    """Return the id of the admin who has this name, or whose id begins with these 8 or more digits."""
    names, is_id = log.admin_names(), _ID.fullmatch(text)
    found = [key for key in sorted(log.admins()) if (key.hex().startswith(text) if is_id else names.get(key) == text)]
    if not found:
        raise NotFound(f"there is no admin {text}", mend="`atoll trust` lists them")
    if len(found) > 1:
        which = ", ".join(key.hex()[:16] for key in found)
        raise UsageError(f"{text} matches several admins: {which}", mend="give more of the id")
    return found[0]


def _check_name(log: TrustLog, admin: bytes, name: str) -> None:
    if _ID.fullmatch(name):
        raise UsageError(f"the name {name} looks like the id of a key", mend="choose another name")
    for other in log.admins():
        if other != admin and log.admin_names().get(other) == name:
            raise UsageError(f"admin {other.hex()[:8]} is called {name} already", mend="choose another name")


def set_jurisdictions(args: argparse.Namespace) -> int:
    """Replace the vocabulary of jurisdictions."""
    chosen: tuple[str, ...] = args.labels
    check_labels(chosen)
    text = f"new sites may be in {', '.join(chosen) or 'any jurisdiction'}; certificates stay as they are"
    return _change(args, SetJurisdictions(chosen), text, {"jurisdictions": list(chosen)})


def set_group(args: argparse.Namespace) -> int:
    """Say which jurisdictions a group has, in place of what it had."""
    name: str = args.group
    members: tuple[str, ...] | None = args.labels
    if members is None:
        members = COUNTRIES.get(name)
        if members is None:
            raise UsageError(
                f"the members of {name} are not known here",
                why=f"only {' and '.join(COUNTRIES)} are built in",
                mend=f"name them, such as `atoll trust group {name} DE,FR`",
            )
    check_labels(members)
    if name in members:
        raise UsageError(f"{name} cannot be a member of itself")
    client = admin_client(args)
    if args.log is None:
        warn_first(args, _losing_members(client, name, members))
    is_gone = "removed; labels that name it allow nothing"
    text = f"group {name}: {', '.join(members) or is_gone}"
    return _change(args, SetGroup(name, members), text, {"group": name, "members": list(members)})


def _losing_members(client: AdminClient, group: str, members: Sequence[str]) -> list[str]:
    """A warning if the group loses members while documents name it."""
    present = (known.members for known in from_agent(client).log.groups if known.name == group)
    if not (lost := sorted(set(next(present, ())) - set(members))):
        return []
    rows = Documents.read(client.get("/1/documents")).documents
    bodies = ((row, unpack_body(row.body)) for row in rows)
    users = [f"{row.kind} {row.name}" for row, body in bodies if group in labels_of(body) and not is_withdrawn(body)]
    text = f"{group} loses {', '.join(lost)}, and is named by {abridged(users, NAMES_SHOWN_MAX)}"
    return [text] if users else []


def _change(args: argparse.Namespace, action: Action, text: str, fields: dict[str, object]) -> int:
    """Have the root sign ``action``; submit it, or write it for somebody who can."""
    client = admin_client(args)
    known, root = load_log(args, client), open_root(args)

    def sign(now_known: VerifiedTrustLog) -> bytes:
        return sign_entry(now_known.log, action, root.private_key, wall())

    pending = f"when this is imported: {text}"
    return submit_or_write(args, client, known, sign, fields, done=text, pending=pending)


def public_key(text: str) -> Ed25519PublicKey:
    """The key that `atoll admin key` printed.

    Raises:
        UsageError: it is none.
    """
    try:
        raw = bytes.fromhex(text)
        if len(raw) == KEY_BYTES:
            return Ed25519PublicKey.from_public_bytes(raw)
    except ValueError:
        pass
    raise UsageError(
        f"{text[:80]!r} is not a public key",
        why="a public key has 64 hex digits",
        mend="run `atoll admin key --out FILE` on the machine that will keep the key, and copy what it prints",
    )
