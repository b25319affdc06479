"""``atoll policy test``: checks test cases against residency policies, without a cluster."""

import argparse
from dataclasses import asdict

from agent.cli.shared.output import print_json, print_table
from agent.cli.shared.text_files import read_text
from agent.foundation.errors import UsageError
from agent.logic.catalog.toml_format import read as read_catalog
from agent.logic.routing.policy_test_cases import outcome, read
from agent.wire.catalog_documents import Policy

FILE_BYTES_MAX = 4 << 20
"""As much as the most cases take; refuses a device given by mistake."""


def test(args: argparse.Namespace) -> int:
    """Print the decision for each case; 1 if any is not as expected."""
    file = read(read_text(args.cases, FILE_BYTES_MAX), str(args.cases))
    policies = []
    if args.policies is not None:
        bodies = read_catalog(read_text(args.policies, FILE_BYTES_MAX), str(args.policies))
        policies = [body for body in bodies.values() if isinstance(body, Policy)]
        if not policies:
            raise UsageError(f"{args.policies} has no policies", mend="write [policy.NAME] with answer_in")
    outcomes = [outcome(name, case, file.groups, policies) for name, case in file.case.items()]
    if not outcomes:
        raise UsageError(f"{args.cases} has no cases", mend='write [case."NAME"] with site and expect')
    wrong = [result for result in outcomes if not result.is_as_expected]
    if args.json:
        print_json({"cases": [asdict(result) for result in outcomes], "wrong": len(wrong)})
        return 1 if wrong else 0
    print_table(
        ("case", "expected", "result", "rule"),
        [(result.name, result.expected, result.answer, result.rule) for result in wrong],
        nothing=f"All {len(outcomes)} cases are as expected.",
    )
    if wrong:
        print(f"{len(wrong)} of {len(outcomes)} cases are not as expected.")
    return 1 if wrong else 0
