"""``atoll alert test``: shows whether alerts reach the operator."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json
from agent.features.alerts.logic.answers import ChannelResults

TIMEOUT_S = 90.0
"""The agent gives up after a minute."""


def test(args: argparse.Namespace) -> int:
    """Have the agent send a test message; 1 if it was not delivered everywhere."""
    answer = ChannelResults.read(admin_client(args).post("/1/alerts/test", timeout_s=TIMEOUT_S))
    results = answer.results
    if args.json:
        print_json(answer)
    else:
        for result in results:
            word = "sent to" if result.is_delivered else "PROBLEM with"
            problem = f": {clean(result.problem)}" if result.problem else ""
            print(f"{word} {clean(result.to)}{problem}")
            if result.mend:
                print(f"  try: {clean(result.mend)}")
    return 0 if all(result.is_delivered for result in results) else 1
