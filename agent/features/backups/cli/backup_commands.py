"""``atoll backups``: the key for scheduled backups, their list, a copy of one, and one ahead of the schedule."""

import argparse
import shutil
import sys
from pathlib import Path

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.incomplete_reports import INCOMPLETE, conclude_report
from agent.cli.shared.output import clean, print_json, print_table, print_unanswered, size, utc
from agent.cli.shared.text_files import create_private, unwritable
from agent.drivers.system.age_keys import BackupKey
from agent.drivers.system.state_files import open_replacement, replace_file, sync_path
from agent.features.backups.logic.answers import BackupList, FetchedBackup, MadeBackup
from agent.foundation.errors import NotFound, UsageError
from agent.wire.answers.backups import FleetBackups


def make_key(args: argparse.Namespace) -> int:
    """Write a secret key to a new file, and print the setting with its public key."""
    key = BackupKey.generate()
    try:
        with create_private(args.file) as file:
            file.write(key.format_file().encode())
        sync_path(args.file)
    except OSError as error:
        raise unwritable(args.file, error, "name a new file") from None
    if args.json:
        print_json({"file": str(args.file), "recipient": key.recipient})
        return 0
    print(f"# The secret key is in {args.file}. Keep it in two safe places off the sites: no backup opens without it.")
    print("# Set this in each site's settings, which may have this section already, and run atoll reload:")
    print(f'[backups]\nrecipients = ["{key.recipient}"]')
    return 0


def list_backups(args: argparse.Namespace) -> int:
    """List this site's backups, or the last good one of every site."""
    answer = admin_client(args).get("/1/backups/fleet" if args.all else "/1/backups")
    if args.json:
        print_json(answer)
    elif args.all:
        _print_fleet(FleetBackups.read(answer))
    else:
        _print_own(BackupList.read(answer))
    return conclude_report((FleetBackups if args.all else BackupList).read(answer).unanswered)


def _print_fleet(answer: FleetBackups) -> None:
    rows = [[row.name, row.state, row.made_at and utc(row.made_at), row.held_at, row.note] for row in answer.sites]
    print_table(("SITE", "STATE", "LAST GOOD BACKUP", "HELD AT", "NOTE"), rows, nothing="no site has responded")
    print_unanswered(answer.unanswered, "no response from")


def _print_own(answer: BackupList) -> None:
    rows = [
        [
            row.id[:8],
            utc(row.made_at),
            f"{row.name} ({row.site[:8]}{', revoked' if row.is_revoked else ''})",
            size(row.bytes),
            row.datasets,
            [*row.holders, *filter(None, [row.file])],
        ]
        for row in answer.backups
    ]
    print_table(("ID", "MADE", "BY", "SIZE", "SAMPLES", "HELD AT"), rows, nothing="no backup was found")
    for began_at in sorted({row.began_at for row in answer.backups})[1:]:
        ids = [row.id[:8] for row in answer.backups if row.began_at == began_at]
        print(f"made after the site began with an empty or damaged database: {clean(ids)}")
    print_unanswered(answer.unanswered, "no response from")


def back_up_now(args: argparse.Namespace) -> int:
    """Have the agent make a backup, and wait until its destination holds it."""
    answer = MadeBackup.read(admin_client(args).post("/1/backups/now"))
    if answer.note:
        print(f"atoll: WARNING: {clean(answer.note)}", file=sys.stderr)
    if args.json:
        print_json(answer)
    else:
        print(f"backup {answer.id[:8]} ({size(answer.bytes)}) is verified and held at {clean(answer.held_at)}")
    if answer.lacking:
        print(f"{INCOMPLETE}: the backup lacks files that only this site has", file=sys.stderr)
    return int(bool(answer.lacking))


def fetch(args: argparse.Namespace) -> int:
    """Copy a backup and its signed description from where they are held."""
    signed = Path(f"{args.file}.signed")
    for path in (args.file, signed):
        if path.exists():
            raise UsageError(f"{path} exists already", mend="name a new file")
    client = admin_client(args)
    ids = [row.id for row in BackupList.read(client.get("/1/backups")).backups if row.id.startswith(args.id)]
    if len(ids) != 1:
        raise NotFound(f"{len(ids)} backups have an id that begins with {args.id!r}", mend="see atoll backups list")
    answer = FetchedBackup.read(client.post("/1/backups/fetch", {"id": ids[0]}))
    assert answer.file is not None, "the agent has copied it"
    fetched = Path(answer.file)
    try:
        with fetched.open("rb") as source, open_replacement(args.file) as file:
            fetched.unlink()
            shutil.copyfileobj(source, file)
        replace_file(signed, bytes.fromhex(answer.signed))
    except OSError as error:
        raise unwritable(args.file, error, "name another file, and run the command as root") from None
    if args.json:
        del answer.signed
        answer.file = str(args.file)
        print_json(answer)
    else:
        print(f"the backup of {utc(answer.made_at)} is verified and in {args.file}; keep {signed.name} beside it")
    return 0
