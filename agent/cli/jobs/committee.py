"""Changes of a job's committee."""

import argparse
import sys

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.foundation.link_limits import ROUND_TRIP_S_MAX, link_limit_s
from agent.wire.answers.jobs import Committee, RecoveredJob

CHANGE_TIMEOUT_S = link_limit_s(300.0, ROUND_TRIP_S_MAX)
"""Of silence. The agent waits 20 s for a vote. While parameters travel, it sends an interim response every 2 min."""


def replace(args: argparse.Namespace) -> int:
    """Replace a member of the committee that does not come back."""
    body = {"gone": args.gone, "by": args.by or ""}
    answer = admin_client(args).post(f"/1/jobs/{args.job}/replace", body, timeout_s=CHANGE_TIMEOUT_S)
    _print(args, Committee.read(answer), "the committee is now")
    return 0


def recover(args: argparse.Namespace) -> int:
    """Continue a job after most of its committee was lost."""
    answer = RecoveredJob.read(
        admin_client(args).post(f"/1/jobs/{args.job}/recover", {"members": args.members}, timeout_s=CHANGE_TIMEOUT_S)
    )
    word = f"taken over at round {answer.round}, election {answer.epoch}; the committee is now"
    _print(args, answer, word)
    if warning := answer.warning:
        print(f"atoll: {clean(warning)}", file=sys.stderr)
    return 0


def _print(args: argparse.Namespace, answer: Committee, word: str) -> None:
    if args.json:
        print_json(answer)
    else:
        print(f"{word} {clean(answer.committee)}")
