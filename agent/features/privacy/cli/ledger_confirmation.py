"""``atoll dataset confirm``: the operator says how much of a data set's budget was spent."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json
from agent.features.privacy.cli.privacy_tables import budget_lines
from agent.foundation.errors import UsageError
from agent.wire.answers.privacy import LedgerReport


def confirm(args: argparse.Namespace) -> int:
    """Correct the ledger, and print the budget."""
    answers = {"spent": args.spent, "continues": args.continues or None, "is_other_data": args.other_data or None}
    if len(given := {key: value for key, value in answers.items() if value is not None}) != 1:
        raise UsageError(
            "expected exactly one of --spent, --continues and --other-data",
            mend="atoll audit report says what the budget waits for",
        )
    body = {"dataset": args.dataset, **given} | ({"unit": "person"} if args.for_person else {})
    ledger = LedgerReport.read(admin_client(args).post("/1/privacy/confirm", body))
    if args.json:
        print_json(ledger)
    else:
        print(*budget_lines(ledger), sep="\n")
    return 0
