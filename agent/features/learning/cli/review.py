"""``atoll learning review``, ``accept`` and ``decline``: a person decides while the evidence does not suffice."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.features.learning.logic.answers import Disagreement, Review
from agent.wire.answers.learning import ComparedVersions

_NO_DISPUTES = (
    "This comparison has not counted a labelled case on which the versions differ yet."
    " Cases from before it began may not count, as after a decline."
)
_DECLINED = (
    "This site keeps its version until a later candidate is better."
    " The cases compared so far no longer count, even if you compare this version again. Their labels are kept."
)


def review(args: argparse.Namespace) -> int:
    """Print how both versions have done, and each case on which they differ."""
    found = Review.read(admin_client(args).get(f"/1/samples/{args.dataset}/review"))
    if args.json:
        print_json(found)
        return 0
    if not (comparison := found.comparison):
        print(f"No candidate is being compared on {args.dataset}. `atoll learning status` has the earlier verdicts.")
        return 0
    version, served = comparison.version, comparison.served
    print(clean(f"{comparison.model}:{version} is the candidate, and version {served} serves."))
    for sentence in comparison.failures.summary if comparison.failures else ():
        print(_as_sentence(sentence))
    print()
    _print_disputes(found, version, served)
    print()
    for alarm in found.lost_alarms:
        print(clean(f"Only version {served} raises an alarm when {alarm.symptom}, and no label refutes that."))
    if found.is_checking and not found.problem:
        print("The site is still checking which alarms the candidate keeps, and the required cases.")
    if note := found.problem or comparison.obstacle:
        print(_as_sentence(f"no verdict yet: {note}"))
    if found.problem:
        print(clean(f"Correct that before you accept it, or run: atoll learning decline {args.dataset} {version}"))
    else:
        print(clean(f"To decide now: atoll learning accept {args.dataset} {version}, or decline in place of accept."))
    return 0


def accept(args: argparse.Namespace) -> int:
    """End the comparison in favour of the candidate."""
    return _decide(args, "It now goes through the rollout's other checks; see atoll rollout status.", is_accepted=True)


def decline(args: argparse.Namespace) -> int:
    """End the comparison, and keep the served version."""
    return _decide(args, _DECLINED, is_accepted=False)


def _decide(args: argparse.Namespace, consequence: str, *, is_accepted: bool) -> int:
    body = {"version": args.candidate, "is_accepted": is_accepted}
    done = ComparedVersions.read(admin_client(args).post(f"/1/samples/{args.dataset}/review", body))
    if args.json:
        print_json(done | {"is_accepted": is_accepted})
    else:
        print(clean(f"{'Accepted' if is_accepted else 'Declined'} {done.model}:{done.version}. {consequence}"))
    return 0


def _print_disputes(found: Review, version: str, served: str) -> None:
    def answer(dispute: Disagreement, label: object, alarms: int) -> str:
        return _label(label) + (f" in {alarms} of {dispute.readings}" if alarms else "")

    rows = [
        (
            dispute.device or dispute.sample,
            utc(dispute.start_s),
            utc(dispute.end_s) if dispute.end_s > dispute.start_s else None,
            _label(dispute.label),
            answer(dispute, dispute.served, dispute.served_alarms),
            answer(dispute, dispute.candidate, dispute.candidate_alarms),
            dispute.outcome,
        )
        for dispute in found.disputes
    ]
    print_table(
        ("case", "from", "until", "label", f"version {served}", f"version {version}", "for the candidate"),
        rows,
        nothing=_NO_DISPUTES,
    )
    if older := found.disputes_total - len(rows):
        print(f"{older} older cases are not shown.")


def _label(label: object) -> str:
    return f"{len(label)} boxes" if isinstance(label, list) else str(label)


def _as_sentence(text: str) -> str:
    return clean(f"{text[0].upper()}{text[1:]}.")
