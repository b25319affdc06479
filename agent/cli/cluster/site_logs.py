"""``atoll logs``: the latest log records of this site or another."""

import argparse
import json
import sys
import time
from datetime import UTC, datetime

from agent.cli.shared.config_lookup import settings
from agent.cli.shared.context_choice import chosen_context
from agent.cli.shared.output import clean_lines, print_json
from agent.cli.shared.site_questions import SiteAsker
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import AtollError, Busy, OutcomeUnknown, Unreachable
from agent.logic.training.origin_policy import OPERATOR, WITHHELD
from agent.wire.answers.health import Log, LogRecord
from agent.wire.questions import LOG

FOLLOW_S = 1.0
"""Pause between two questions for newer records."""
RETRY_S = 5.0
FOLLOWED_MAX = 1000
"""Records within ``FOLLOW_S``; of more the latest are shown."""


def logs(args: argparse.Namespace) -> int:
    """Print the latest records, and with ``--follow`` those that come."""
    since = wall_s() - args.since if args.since else 0.0
    asker = SiteAsker(args, args.site)
    try:
        answer = asker.ask(LOG, LOG.arguments(lines=args.lines, since=since))
    except Unreachable as error:
        if args.site is not None or args.follow or chosen_context(args):
            raise
        answer = _read_here(args, since, error)
    if args.json and not args.follow:
        print_json(answer)
        return 0
    if answer.is_withheld:
        print(f"atoll: records about inputs and alerts are {WITHHELD}; read them at that site", file=sys.stderr)
    _show(args, answer.records)
    last_error = ""
    while args.follow:
        time.sleep(FOLLOW_S)
        try:
            answer = asker.ask(LOG, LOG.arguments(lines=FOLLOWED_MAX, after=answer.after))
        except (Busy, OutcomeUnknown, Unreachable) as error:
            if str(error) != last_error:
                print(f"atoll: {error}; trying again", file=sys.stderr)
            last_error = str(error)
            time.sleep(RETRY_S)
        else:
            last_error = ""
            _show(args, answer.records)
    return 0


def _read_here(args: argparse.Namespace, since: float, error: AtollError) -> Log:
    """The records of this site, whose agent does not run, from the file."""
    from agent.drivers.telemetry.recent_log import read_recent  # noqa: PLC0415 - for this case

    records, mark = read_recent(settings(args).recent_log, args.lines, since=since, recipient=OPERATOR)
    if not records:
        raise error
    print("atoll: the agent is not running; these are its last records", file=sys.stderr)
    return Log(records=records, after=mark)


def _show(args: argparse.Namespace, records: list[LogRecord]) -> None:
    for record in records:
        print(json.dumps(record) if args.json else line_of(record), flush=True)


def line_of(record: LogRecord) -> str:
    """A record for a person; further lines of its text are indented."""
    at = datetime.fromtimestamp(record.at, UTC)
    text = clean_lines(record.text).replace("\n", "\n    ")
    return f"{at:%Y-%m-%d %H:%M:%S}Z {record.process} {record.level}: {text}"
