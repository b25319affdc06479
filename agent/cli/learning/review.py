"""``atoll learning review``, ``accept`` and ``decline``: a person decides while the evidence does not suffice."""

import argparse
import json
from pathlib import Path

from agent.cli.shared.client import Json
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, utc
from agent.cli.shared.text_files import unwritable
from agent.foundation.errors import UsageError


def review(args: argparse.Namespace) -> int:
    """Print how both versions have done, and each case on which they differ."""
    found = admin_client(args).get(f"/1/samples/{args.dataset}/review")
    saved = _save_alarms(found, args.save_alarms) if args.save_alarms else 0
    if args.json:
        print_json(found)
        return 0
    if not (comparison := found["comparison"]):
        print(f"No candidate is being compared on {args.dataset}. `atoll learning status` has the earlier verdicts.")
        return 0
    version, served = comparison["version"], comparison["served"]
    print(clean(f"{comparison['model']}:{version} is the candidate, and version {served} serves."))
    for sentence in (comparison.get("failures") or {}).get("summary", ()):
        print(_as_sentence(sentence))
    print()
    _print_disputes(found, version, served)
    print()
    for alarm in found["lost_alarms"]:
        print(clean(f"Only version {served} raises an alarm when {alarm['symptom']}, and no label refutes that."))
    if found["is_checking"]:
        print("The site is still checking which alarms the candidate keeps, and the required cases.")
    if saved:
        print(f"Wrote {saved} made-up readings to {args.save_alarms}. Jobs learn them if that is the data set's path.")
    elif found["lost_alarms"]:
        print("To teach the next candidate these alarms, add --save-alarms FILE.")
    if note := found["problem"] or comparison["obstacle"]:
        print(_as_sentence(f"no verdict yet: {note}"))
    print(clean(f"To decide now: atoll learning accept {args.dataset} {version}, or decline in place of accept."))
    return 0


def accept(args: argparse.Namespace) -> int:
    """End the comparison in favour of the candidate."""
    return _decide(args, "It now goes through the rollout's other checks; see atoll rollout status.", is_accepted=True)


def decline(args: argparse.Namespace) -> int:
    """End the comparison, and keep the served version."""
    return _decide(args, "This site keeps its version until a later candidate is better.", is_accepted=False)


def _decide(args: argparse.Namespace, consequence: str, *, is_accepted: bool) -> int:
    body = {"version": args.candidate, "is_accepted": is_accepted}
    done = admin_client(args).post(f"/1/samples/{args.dataset}/review", body)
    if args.json:
        print_json(done | {"is_accepted": is_accepted})
    else:
        print(clean(f"{'Accepted' if is_accepted else 'Declined'} {done['model']}:{done['version']}. {consequence}"))
    return 0


def _print_disputes(found: Json, version: str, served: str) -> None:
    def answer(dispute: Json, side: str) -> str:
        alarms = dispute.get(f"{side}_alarms")
        return _label(dispute[side]) + (f" in {alarms} of {dispute['readings']}" if alarms else "")

    rows = [
        (
            dispute.get("device") or dispute.get("sample"),
            utc(dispute["start_s"]),
            utc(dispute["end_s"]) if dispute["end_s"] > dispute["start_s"] else None,
            _label(dispute["label"]),
            answer(dispute, "served"),
            answer(dispute, "candidate"),
            dispute["outcome"],
        )
        for dispute in found["disputes"]
    ]
    print_table(
        ("case", "from", "until", "label", f"version {served}", f"version {version}", "for the candidate"),
        rows,
        nothing="The versions have not differed on any labelled case yet.",
    )
    if older := found["disputes_total"] - len(rows):
        print(f"{older} older cases are not shown.")


def _label(label: object) -> str:
    return f"{len(label)} boxes" if isinstance(label, list) else str(label)


def _as_sentence(text: str) -> str:
    return clean(f"{text[0].upper()}{text[1:]}.")


def _save_alarms(found: Json, file: Path) -> int:
    """JSON Lines keeps texts as texts, also in a spreadsheet."""
    probes = [probe for alarm in found["lost_alarms"] for probe in alarm["probes"]]
    if not probes:
        raise UsageError("the site has found no alarm that the candidate lacks", mend="leave out --save-alarms")
    lines = (json.dumps(probe["cells"] | {found["label_column"]: probe["label"]}) + "\n" for probe in probes)
    try:
        with file.open("x") as written:
            written.writelines(lines)
    except OSError as error:
        raise unwritable(file, error, "name a new file") from None
    return len(probes)
