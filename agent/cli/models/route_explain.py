"""``atoll route explain``: where a request would go, and why not to the other sites."""

import argparse
from typing import Any

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, rounded

_PARTS = ("predicted_ms", "rtt_ms", "queue_ms", "service_ms", "penalty_ms")


def explain(args: argparse.Namespace) -> int:
    """Print every candidate for a request, and what removed it."""
    answer = admin_client(args).get(
        "/1/route/explain", model=args.model, residency=",".join(args.residency), application=args.application
    )
    if args.json:
        print_json(answer)
        return 0
    request, held = (
        clean(answer[key]) if answer[key] else "anywhere" for key in ("request_residency", "model_residency")
    )
    print(f"{clean(answer['model'])}:{clean(answer['version'])}")
    print(f"the request may be served: {request}; the model may run: {held}")
    if answer["policies"]:
        print(f"limited by policies: {clean(answer['policies'])}")
    print(f"goes to: {_destination(answer)}")
    if answer.get("prompt_tokens") is not None:
        known = [
            f"; {clean(candidate['name'])} has read {candidate['known_tokens']} of them before"
            for candidate in answer["candidates"]
            if candidate["known_tokens"]
        ]
        print(
            f"for a response of {answer['answer_tokens']} tokens to a prompt of"
            f" {answer['prompt_tokens']}{''.join(known)}"
        )
    print_table(
        (
            "site",
            "name",
            "jurisdiction",
            "predicted ms",
            "rtt",
            "queue",
            "service",
            "penalty",
            "breaker",
            "excluded because",
        ),
        [
            *(
                [*_who(row), *(rounded(row[key], 2) for key in _PARTS), row["breaker"], row["held"]]
                for row in answer["candidates"]
            ),
            *([*_who(row), *("-" for _ in _PARTS), "-", row["removed_by"]] for row in answer["removed"]),
        ],
        nothing="There are no candidates.",
    )
    return 0


def _destination(answer: dict[str, Any]) -> str:
    if answer["chosen"]:
        return clean(answer["chosen"])
    if not (places := answer.get("loads_in")):
        return "no site"
    where = f" in {clean(places)}" if all(places) else ""  # a site need not have a jurisdiction
    return (
        f"a site{where} that loads the model while the request waits\n"
        f"no replica may serve it yet; if no site can take one, `atoll model status {clean(answer['model'])}` says why"
    )


def _who(row: dict[str, Any]) -> list[object]:
    here = " (here)" if row["is_local"] else ""
    return [row["site"][:8], f"{row['name']}{here}", row["jurisdiction"]]
