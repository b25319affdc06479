"""``atoll trust``: the trust log as this site knows it."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, clean, print_json, print_table, utc
from agent.wire.answers.trust import ForkReport, IssuerRow, Trust, TrustEntryRow

ENTRIES_SHOWN_MAX = 20
NAMES_SHOWN_MAX = 6


def show(args: argparse.Namespace) -> int:
    """Print height, issuers, admins, revoked keys, the fork if there is one, and the last entries."""
    answer = Trust.read(admin_client(args).get("/1/trust"))
    if args.json:
        print_json(answer)
        return 0
    print(f"trust log of {answer.height} entries, head {clean(answer.head[:16])}")
    if answer.doubt:
        print(f"DOUBT     this log may be out of date: {clean(answer.doubt)}")
    if answer.fork is not None:
        _fork(answer.fork)
    names = answer.admin_names or {}
    admins = [f"{names[key]} ({key[:8]})" if key in names else key[:8] for key in answer.admins]
    print(f"admins    {clean(admins)}")
    print(f"sites in  {clean(answer.jurisdictions or 'any jurisdiction')}")
    print(f"rules     {clean(answer.law)} (jurisdictions, groups and policies, as audit entries name them)")
    for name, members in sorted(answer.groups.items()):
        print(f"group     {clean(name)} = {clean(members)}")
    _issuers(answer.issuers)
    print_table(
        ("revoked", "name", "what", "reason"),
        [(row.id[:8], row.name, row.kind, row.reason) for row in answer.revoked],
        nothing="No key is revoked.",
    )
    entries = answer.entries[-ENTRIES_SHOWN_MAX:]
    if len(entries) < len(answer.entries):
        print(f"the last {len(entries)} entries (--json shows all):")
    _entries(entries)
    return 0


def _issuers(issuers: list[IssuerRow]) -> None:
    rows = [
        (
            row.id[:8],
            (row.name or row.site[:8]) + (" (retired)" if row.is_retired else ""),
            utc(row.expires_at),
            abridged(row.certified, NAMES_SHOWN_MAX),
        )
        for row in issuers
    ]
    print_table(
        ("issuer", "kept at", "expires", "certified"),
        rows,
        nothing="There is no issuer: nobody can join or renew; `atoll issuer add` adds one.",
    )


def _fork(fork: ForkReport) -> None:
    print(f"FORKED    at height {fork.height}: nothing is added until a branch is chosen with the root key.")
    print("          Until then, revocations on all branches are in force.")
    for branch in fork.branches:
        shown = " (shown meanwhile)" if branch.is_shown else ""
        print(f"branch {branch.number}{shown}, up to height {branch.height}")
        _entries(branch.entries[:ENTRIES_SHOWN_MAX])
    print("try       atoll trust mend --keep NUMBER --root-key FILE")


def _entries(entries: list[TrustEntryRow]) -> None:
    print_table(
        ("height", "when", "signed by", "what"),
        [(row.height, utc(row.at), row.by, row.text) for row in entries],
        nothing="No entries.",
    )
