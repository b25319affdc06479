"""``atoll dataset confirm``: the operator says how much of a data set's budget was spent."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json
from agent.cli.shared.privacy_tables import budget_lines


def confirm(args: argparse.Namespace) -> int:
    """Correct the ledger, and print the budget."""
    body = {"dataset": args.dataset, "spent": args.spent} | ({"unit": "person"} if args.for_person else {})
    ledger = admin_client(args).post("/1/privacy/confirm", body)
    if args.json:
        print_json(ledger)
    else:
        print(*budget_lines(ledger), sep="\n")
    return 0
