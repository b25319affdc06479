"""``atoll job audit``: whether this site's updates were counted."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table
from agent.wire.answers.jobs import AuditedUpdate, InclusionReport

DIGEST_CHARS_SHOWN = 16


def audit(args: argparse.Namespace) -> int:
    """Print what became of each update of this site; 1 if a round is wrong or cannot be verified."""
    answer = InclusionReport.read(admin_client(args).for_job(args.job).get(f"/1/jobs/{args.job}/audit"))
    if args.json:
        print_json(answer)
        return 1 if answer.findings else 0
    if answer.region:
        print(f"rounds of this site's region ({clean(answer.region)}):")
    print_table(
        ("round", "update", "samples", "result", "updates", "election", "aggregator"),
        [
            (
                row.round,
                row.update_[:DIGEST_CHARS_SHOWN],
                row.samples,
                _standing(row),
                row.among or "-",
                row.epoch or "-",
                row.aggregator,
            )
            for row in answer.rows
        ],
        nothing=f"This site has {'no record of an' if answer.findings else 'made no'} update for the job.",
    )
    for finding in answer.findings:
        print(f"{'NOT VERIFIED' if finding in answer.unverifiable else 'WRONG'}: {clean(finding)}")
    print(f"{answer.checked} of {answer.round} committed rounds checked, each from its bytes")
    return 1 if answer.findings else 0


def _standing(row: AuditedUpdate) -> str:
    counted_in = row.counted_in or row.round
    late = f" in round {counted_in}" if counted_in != row.round else ""
    whole = row.whole_round
    if row.counted_in and whole != row.counted_in:
        late += f", in round {whole} of the whole job" if whole else ", by the region alone so far"
    return f"{row.standing}{late}"
