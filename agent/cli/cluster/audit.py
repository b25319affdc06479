"""The audit log: ``verify``, ``report``, ``export``."""

import argparse
import json
import os
import sys
from collections.abc import Iterator, Sequence
from typing import TextIO

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client, settings
from agent.cli.shared.csv_tables import export_table
from agent.cli.shared.incomplete_reports import INCOMPLETE, conclude_report
from agent.cli.shared.ledger_output import LedgerOutput
from agent.cli.shared.output import clean, print_json, print_table, size, utc
from agent.cli.shared.reporting import note
from agent.cli.shared.site_queries import list_members, read_status
from agent.cli.shared.text_files import create_private, open_text, unreadable, unwritable
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import AtollError, ConfigError, NotFound, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.wire.answers.audit import (
    AccessRow,
    AuditEntries,
    AuditEntryRow,
    AuditProof,
    AuditReport,
    AuditVerification,
    CommandRow,
    GapRow,
    RelayedRow,
    ReviewRow,
    SentRow,
    Transfers,
)
from agent.wire.answers.privacy import AccountRow, LedgerList, LedgerReport

WITNESSES_ASKED = 12
"""A site has three witnesses; others may have taken their place since."""
NOT_RECORDED = (
    "The log has no entries for responses to the requests of applications and other sites,\n"
    "nor for metrics and small facts such as numbers of rows: see docs/compliance/privacy.md."
)
_ALLOWED = {True: "yes", False: "NO", None: "unknown"}
"""By the receiver's jurisdiction when the data left. Unknown: an older version did not record it, and
the receiver is no longer known."""
_RELAYED_COLUMNS = (
    "kind",
    "label",
    "relay",
    "relay jurisdiction",
    "sender",
    "sender jurisdiction",
    "receiver",
    "jurisdiction",
    "entries",
    "bytes",
    "unmeasured",
)


def verify(args: argparse.Namespace) -> int:
    """Check every entry, and compare the log with what other sites have witnessed."""
    if args.file is not None:
        return _verify_file(args)
    if sys.stderr.isatty():
        print("reading the whole log: half a million entries take a minute or two", file=sys.stderr)
    found = AuditVerification.read(admin_client(args).get("/1/audit/verify"))
    if args.json:
        print_json(found)
    else:
        has_entries = f"entries {found.first} to {found.last} of this site's audit log"
        print(has_entries if found.last else "this site's audit log has no entries yet")
        for witness in found.witnesses:
            _print_witness(witness.name, witness.sequence, witness.seen_at)
        for text in found.alarms:
            print(f"alarm: {clean(text)}")
    return _conclude(found.findings, len(found.witnesses), found.gaps, as_json=args.json)


def accept(args: argparse.Namespace) -> int:
    """Clear the alarms that witnesses have raised about a restored site's log."""
    from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - as above
    from agent.logic.audit.witnesses import choose  # noqa: PLC0415 - cryptography, which other verbs need not wait for
    from agent.wire.questions import ACCEPT_AUDIT_LOG  # noqa: PLC0415

    client = admin_client(args)
    wanted = args.site or read_status(client).name
    members = {SiteId(bytes.fromhex(member.site)): member for member in list_members(client) if member.status != "left"}
    site = next((site for site, member in members.items() if member.name == wanted), None)
    if site is None:
        raise NotFound(f"there is no site {wanted}", mend="atoll members lists all sites")
    others = members.keys() - {site}
    running = {other for other in others if members[other].status == "alive"}
    # A witness that is off now raises its alarm when it is back.
    offline = [members[other].name for other in choose(site, others, WITNESSES_ASKED) if other not in running]
    failures = dict.fromkeys(offline, "it is offline")
    accepted = []
    for witness in choose(site, running, WITNESSES_ASKED):
        name = members[witness].name
        try:
            answer = SiteAsker(args, name).ask(ACCEPT_AUDIT_LOG, ACCEPT_AUDIT_LOG.arguments(site=site.hex()))
            accepted += [name] if answer.was_alarm else []
        except ConfigError:
            raise  # there is no admin key
        except AtollError as error:
            failures[name] = str(error)
    silent = [f"{name}: {why}" for name, why in failures.items()]
    if args.json:
        print_json({"site": wanted, "accepted": accepted, "silent": silent})
    else:
        print(f"accepted by {', '.join(accepted)}" if accepted else "no witness objects")
        for text in silent:
            print(f"not asked  {clean(text)}")
    return conclude_report(also_lacks=failures)


def _verify_file(args: argparse.Namespace) -> int:
    # These import cryptography, which other verbs need not wait for.
    from agent.drivers.system import keystore  # noqa: PLC0415
    from agent.logic.audit.export_verification import verify_export  # noqa: PLC0415

    cluster = args.cluster
    if cluster is None:
        try:
            cluster = keystore.load(settings(args).identity_dir).identity.claims.cluster
        except AtollError:
            raise UsageError(
                "the cluster of the log is not known",
                why="this machine is not a site, so it has no cluster id to check the log against",
                mend="give the id with --cluster; atoll status --json shows it at any site",
            ) from None
    try:
        with open_text(args.file) as file:
            proven = verify_export(_lines(file), cluster)
    except OSError as error:
        raise unreadable(args.file, error) from None
    if args.json:
        print_json(
            {
                "site": proven.site.hex(),
                "name": proven.name,
                "first": proven.first,
                "last": proven.last,
                "findings": list(proven.findings),
                "relayed": proven.relayed,
                "witnesses": [
                    {
                        "name": witness.name,
                        "jurisdiction": witness.jurisdiction,
                        "sequence": witness.sequence,
                        "seen_at": witness.seen_ms / 1000,
                    }
                    for witness in proven.witnesses
                ],
            }
        )
    else:
        print(f"entries {proven.first} to {proven.last} of the audit log of {clean(proven.name)}")
        for witness in proven.witnesses:
            name = f"{witness.name} ({witness.jurisdiction})"
            _print_witness(name, witness.sequence, witness.seen_ms / 1000)
        if _print_relayed(proven.relayed, proven.name):
            print()
    return _conclude(list(proven.findings), len(proven.witnesses), (), as_json=args.json)


def _lines(file: TextIO) -> Iterator[str]:
    from agent.logic.audit.export_verification import LINE_BYTES_MAX  # noqa: PLC0415 - as above

    while line := file.readline(LINE_BYTES_MAX + 1):
        yield line


def _print_witness(name: str, sequence: int, seen_at: float) -> None:
    at = utc(seen_at, with_seconds=True)
    print(f"  {clean(name)} witnessed its end at entry {sequence}, {at}")


def _conclude(findings: list[str], witnesses: int, gaps: Sequence[GapRow], *, as_json: bool) -> int:
    if findings:
        raise Refused("the audit log is not sound", why="\n".join(map(clean, findings)))
    if not as_json:
        by = "" if witnesses else "; nobody has witnessed where it ends, so its last entries could be missing"
        if gaps:
            print(f"intact but INCOMPLETE: its entries are unchanged, but {_describe_gaps(gaps)}{by}")
        else:
            print(f"sound: nothing was changed, removed or added{by}")
    return 0


def _describe_gaps(gaps: Sequence[GapRow]) -> str:
    periods = []
    for gap in gaps:
        until = utc(gap.until, with_seconds=True)
        periods.append(f"from {utc(gap.since, with_seconds=True)} to {until}" if gap.since else f"before {until}")
    return f"a lost disk or database may have had entries {', and '.join(periods)}"


def report(args: argparse.Namespace) -> int:
    """Print what left this site, by content, label and receiver; 1 if a label forbade any, or entries are lost."""
    query = {"jurisdiction": args.jurisdiction or ""}
    for name in ("since", "until"):
        if (day := getattr(args, name)) is not None:
            query[name] = str(day.timestamp())
    answer = AuditReport.read(admin_client(args).get("/1/audit/report", **query))
    rows = answer.rows
    relayed = answer.relayed  # the agent may be of an older release
    reviews, ledgers = answer.reviews, _ledgers(args)
    columns = ("kind", "label", "receiver", "jurisdiction", "entries", "bytes", "answered", "bytes back", "allowed")
    plain = [
        (
            row.kind,
            _label(row),
            row.name,
            row.jurisdiction,
            row.entries,
            row.bytes,
            row.answered if row.kind == "forward" else "-",
            row.bytes_back,
            _ALLOWED[row.is_within],
        )
        for row in rows
    ]
    if args.json:
        print_json({"rows": rows, "relayed": relayed, "reviews": reviews, "datasets": ledgers} | answer)
    elif args.relays_csv:
        export_table(args, _RELAYED_COLUMNS, map(_relayed_cells, relayed))
    elif args.csv or args.spreadsheet:
        export_table(args, columns, plain)
    else:
        shown = [(*row[:5], size(row[5]), row[6], size(row[7]), row[8]) for row in plain]
        what = f"Nothing with {args.jurisdiction} in its label" if args.jurisdiction else "Nothing"
        when = " in that time" if args.since or args.until else ""
        own = " of its own" if relayed else ""
        _print_sent(answer.sent)
        has_left = "is on record as having left" if answer.gaps else "has left"
        print_table(columns, shown, nothing=f"{what}{own} {has_left} this site{when}.")
        _print_relayed(relayed, "this site")
        _print_reviews(reviews)
        _print_commands(answer.commands)
        _print_access(answer.access)
        load_part(LedgerOutput)().print_ledgers(ledgers)
        print(f"\n{NOT_RECORDED}")
    if answer.gaps:
        note(f"{INCOMPLETE}: {_describe_gaps(answer.gaps)}; --since selects the time after that")
    return 1 if answer.gaps or any(row.is_within is False for row in rows) else 0


def _relayed_cells(row: RelayedRow) -> list[object]:
    return [
        row.kind,
        _label(row),
        row.relay,
        row.relay_jurisdiction,
        row.sender,
        row.sender_jurisdiction,
        row.name,
        row.jurisdiction,
        row.entries,
        row.bytes,
        row.unmeasured,
    ]


def _print_sent(sent: Sequence[SentRow]) -> None:
    if not sent:
        return
    print("What has left this site, and where to:")
    rows = [
        (row.name, row.jurisdiction, row.what, row.entries, size(row.bytes), utc(row.first_at), utc(row.last_at))
        for row in sent
    ]
    print_table(("to", "in", "what", "entries", "bytes", "first", "last"), rows, nothing="", optional=("first", "last"))
    print("\nWhether the residency labels allowed it:")


def _ledgers(args: argparse.Namespace) -> list[LedgerReport]:
    """Return the data sets' ledgers, with only the accounts that were used in the period.

    The budget is not limited to the period.
    """
    try:
        ledgers = LedgerList.read(admin_client(args).get("/1/privacy")).datasets
    except NotFound:  # the agent is of an older release, or keeps no ledgers
        return []

    def is_within(account: AccountRow) -> bool:
        is_before = args.since is not None and account.last_at < args.since.timestamp()
        return not is_before and (args.until is None or account.first_at <= args.until.timestamp())

    for ledger in ledgers:
        ledger.accounts = [*filter(is_within, ledger.accounts)]
    return ledgers


def _print_reviews(reviews: Sequence[ReviewRow]) -> None:
    if not reviews:
        return
    rows = [
        (
            utc(review.at, with_seconds=True),
            review.digest[:12],
            "approved" if review.approved else "no longer approved",
            review.reviewer,
            review.key[:16],
        )
        for review in reviews
    ]
    print("\nCode that reviewers have approved for this site:")
    print_table(("time", "code", "state", "reviewer", "public key"), rows, nothing="")


def _print_commands(commands: Sequence[CommandRow]) -> None:
    if commands:
        print("\nWhat admins have ordered from other sites or in the web UI, and recoveries of jobs:")
        rows = [(utc(command.at, with_seconds=True), command.command, command.by, command.site) for command in commands]
        print_table(("time", "command", "by", "from"), rows, nothing="")


def _print_access(access: Sequence[AccessRow]) -> None:
    if access:
        print("\nWho has used collected samples or the images of sources:")
        rows = [
            (utc(row.at), utc(row.last_at), row.by, row.action, row.dataset, row.entries, _detail(row))
            for row in access
        ]
        print_table(("first", "last", "by", "action", "dataset", "entries", "detail"), rows, nothing="")


def _detail(row: AccessRow) -> str:
    if row.completed_at is None or row.completed_at == row.at:
        return row.detail
    return f"{row.detail} (completed {utc(row.completed_at)})"


def _label(row: Transfers) -> str:
    """Return a row's label as it is printed. A relay cannot see the labels of what it carries."""
    return ",".join(row.label) or ("unknown" if row.kind == "carried" else "anywhere")


def _print_relayed(rows: Sequence[RelayedRow], site: str) -> bool:
    """Print what a site sent through relays, and what it carried as a relay; return whether there was anything."""
    sent = [
        (
            row.relay,
            row.relay_jurisdiction or "unknown",
            row.kind,
            _label(row),
            row.name,
            row.jurisdiction,
            row.entries,
            size(row.bytes),
        )
        for row in rows
        if row.kind != "carried"
    ]
    carried = [
        (
            row.sender,
            row.sender_jurisdiction,
            row.name,
            row.jurisdiction,
            row.entries,
            ("at least " if row.unmeasured else "") + size(row.bytes),
        )
        for row in rows
        if row.kind == "carried"
    ]
    if sent:
        print(f"\nOf what left {clean(site)}, this passed a relay, which cannot decrypt it:")
        columns = ("relay", "in", "kind", "label", "receiver", "in", "entries", "bytes")
        print_table(columns, sent, nothing="")
    if carried:
        print(f"\nAs a relay, {clean(site)} carried this for other sites, and could not decrypt it:")
        print_table(("sender", "in", "receiver", "in", "connections", "bytes"), carried, nothing="")
    return bool(rows)


def export(args: argparse.Namespace) -> int:
    """Write the log, with what is needed to verify it, to a new file."""
    from agent.logic.audit.export_verification import first_line  # noqa: PLC0415 - imports cryptography

    client = admin_client(args)
    cluster = bytes.fromhex(read_status(client).cluster)
    proof = AuditProof.read(client.get("/1/audit/proof"))
    count = 0
    try:
        with create_private(args.file) as file:  # the log says who asked whom for what
            file.write(f"{first_line(cluster, proof)}\n".encode())
            for row in _rows(client):
                file.write(f"{json.dumps(row)}\n".encode())
                count += 1
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        raise unwritable(args.file, error, "name a new file") from None
    if args.json:
        print_json({"file": str(args.file), "entries": count})
    else:
        print(
            f"{count} entries and the receipts of {len(proof.receipts)} witnesses in {args.file};"
            f" verify them anywhere: atoll audit verify {args.file} --cluster {cluster.hex()}"
        )
    return 0


def _rows(client: AdminClient) -> Iterator[AuditEntryRow]:
    after = 0
    while rows := AuditEntries.read(client.get("/1/audit/entries", after=str(after))).rows:
        yield from rows
        after = rows[-1].sequence
