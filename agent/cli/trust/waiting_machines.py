"""``atoll enrol list``, ``accept`` and ``reject``: the machines that wait at the issuers."""

import argparse
import re
import sys

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import abridged, clean, print_json, print_table, span
from agent.cli.shared.site_questions import SiteAsker
from agent.cli.trust.enrolment_keys import read_enrolment, warn_of_issuers
from agent.cli.trust.site_table import read_serials
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError, NotFound, Unreachable, UsageError
from agent.wire.answers.enrolment import MachineDecided, WaitingMachine
from agent.wire.questions import ACCEPT, NOTHING, REJECT, WAITING

ID_DIGITS = 12
NAMED_MAX = 5


def list_all(args: argparse.Namespace) -> int:
    """Print the machines that wait."""
    rows = [row for row in _waiting(args) if args.all or not row.is_rejected]
    if args.json:
        print_json({"machines": rows})
        return 0
    print_table(
        ("machine", "serial", "MAC", "hardware", "host", "address", "key", "waits"),
        [
            (
                row.machine[:ID_DIGITS],
                row.serial,
                row.mac,
                row.hardware,
                row.host,
                row.address,
                row.key,
                "rejected" if row.is_rejected else span(max(0.0, wall_s() - row.since)),
            )
            for row in rows
        ],
        nothing="No machine waits.",
        optional=("host", "MAC", "waits"),
    )
    if rows and sys.stdout.isatty():
        print(
            "Serial, MAC, hardware and host are what each machine says. Next: atoll enrol accept MACHINE --name NAME",
            file=sys.stderr,
        )
    return 0


def accept(args: argparse.Namespace) -> int:
    """Accept one machine, or those of a table."""
    table = vars(args)["from"]
    if (args.machine is None) == (table is None):
        raise UsageError("name one machine, or a table with --from", mend="see atoll enrol list")
    if table is not None:
        return _accept_many(args, read_serials(table))
    done = _accept(args, _find(_waiting(args), args.machine), args.name)
    if args.json:
        print_json(done)
    return 0


def reject(args: argparse.Namespace) -> int:
    """Take a machine off the list."""
    row = _find(_waiting(args), args.machine)
    done = SiteAsker(args, row.issuer).ask(REJECT, REJECT.arguments(machine=row.machine))
    if args.json:
        print_json(done)
    else:
        print(f"{clean(row.machine[:ID_DIGITS])} is rejected; atoll enrol list --all shows it")
    return 0


def _accept(args: argparse.Namespace, row: WaitingMachine, name: str | None) -> MachineDecided:
    choice = ACCEPT.arguments(machine=row.machine, name=name, replace=args.replace)
    done = SiteAsker(args, row.issuer).ask(ACCEPT, choice)
    if not args.json:
        print(f"{clean(row.machine[:ID_DIGITS])} joins as {clean(done.name)} when it next asks")
    return done


def _accept_many(args: argparse.Namespace, names: dict[str, str]) -> int:
    """``names``: by serial number. Machines that do not wait are no error, so the command can be repeated."""
    rows = [row for row in _waiting(args) if not row.is_rejected]
    accepted, absent, failed = [], [], []
    for serial, name in names.items():
        if not _matching(rows, serial):
            absent.append(name)
            continue
        try:
            accepted.append(_accept(args, _find(rows, serial), name))
        except AtollError as error:
            failed.append({"name": name, "error": str(error)})
            print(f"{name} is not accepted: {clean(error)}", file=sys.stderr)
    if args.json:
        print_json({"accepted": accepted, "not_waiting": absent, "failed": failed})
    elif absent:
        print(f"not waiting: {abridged(absent, NAMED_MAX)}")
    return 1 if failed else 0


def _waiting(args: argparse.Namespace) -> list[WaitingMachine]:
    """Return the machines that wait at any issuer that answers, each as listed by the issuer that heard it last."""
    cluster = read_enrolment(admin_client(args))
    warn_of_issuers(cluster)
    if not (issuers := [issuer.name for issuer in cluster.issuers if not issuer.problem]):
        raise Unreachable("no issuer responds", mend="atoll trust lists them")
    rows = []
    for name in issuers:
        for row in SiteAsker(args, name).ask(WAITING, NOTHING).machines:
            row.issuer = name
            rows.append(row)
    latest = {row.machine: row for row in sorted(rows, key=lambda row: row.heard)}
    return sorted(latest.values(), key=lambda row: row.since)


def _matching(rows: list[WaitingMachine], text: str) -> list[WaitingMachine]:
    """Find machines by id, else by serial number or MAC address.

    Ids come first, because a machine could give another machine's id as its serial number.
    """
    wanted = text.strip().lower()
    by_id = [row for row in rows if len(wanted) >= ID_DIGITS and row.machine.startswith(wanted)]
    mac = _with_colons(wanted)
    return by_id or [row for row in rows if wanted and (wanted == row.serial.lower() or mac == row.mac.lower())]


def _with_colons(text: str) -> str:
    """Spell a MAC address in lower case as Linux does; other text stays as it is."""
    groups = re.split(r"[-:.\s\u2010-\u2015]", text)
    digits = "".join(group.zfill(2) for group in groups if group)  # macOS leaves out leading zeros
    return bytes.fromhex(digits).hex(":") if re.fullmatch("[0-9a-f]{12}", digits) else text


def _find(rows: list[WaitingMachine], text: str) -> WaitingMachine:
    found = _matching(rows, text)
    if not found:
        raise NotFound(f"no machine {text[:80]!r} waits", mend="atoll enrol list shows who does")
    if len(found) > 1:
        raise UsageError(
            f"{len(found)} machines call themselves {text[:80]!r}",
            why=abridged([f"{row.machine[:ID_DIGITS]} at {row.address}" for row in found], NAMED_MAX),
            mend="one may be posing as the other: give the id that `journalctl -u atoll-join` shows on the right one",
        )
    return found[0]
