"""``atoll route explain``: where a request would go, and why not to the other sites."""

import argparse

from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, print_table, rounded
from agent.wire.answers.routing import CandidateSite, ConsideredSite, RouteExplanation

_NO_TIMES = ("-",) * 5


def explain(args: argparse.Namespace) -> int:
    """Print every candidate for a request, and what removed it."""
    query = {"model": args.model, "residency": ",".join(args.residency), "application": args.application}
    answer = RouteExplanation.read(admin_client(args).get("/1/route/explain", **query))
    if args.json:
        print_json(answer)
        return 0
    request = clean(answer.request_residency) if answer.request_residency else "anywhere"
    held = clean(answer.model_residency) if answer.model_residency else "anywhere"
    print(f"{clean(answer.model)}:{clean(answer.version)}")
    print(f"the request may be served: {request}; the model may run: {held}")
    if answer.policies:
        print(f"limited by policies: {clean(answer.policies)}")
    print(f"goes to: {_destination(answer)}")
    if answer.prompt_tokens is not None:
        known = [
            f"; {clean(candidate.name)} has read {candidate.known_tokens} of them before"
            for candidate in answer.candidates
            if candidate.known_tokens
        ]
        print(f"for a response of {answer.answer_tokens} tokens to a prompt of {answer.prompt_tokens}{''.join(known)}")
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
            *([*_who(row), *_times(row), row.breaker, row.held] for row in answer.candidates),
            *([*_who(row), *_NO_TIMES, "-", row.removed_by] for row in answer.removed),
        ],
        nothing="There are no candidates.",
    )
    return 0


def _destination(answer: RouteExplanation) -> str:
    if answer.chosen:
        return clean(answer.chosen)
    if not (places := answer.loads_in):
        return "no site"
    where = f" in {clean(places)}" if all(places) else ""  # a site need not have a jurisdiction
    return (
        f"a site{where} that loads the model while the request waits\n"
        f"no replica may serve it yet; if no site can take one, `atoll model status {clean(answer.model)}` says why"
    )


def _times(row: CandidateSite) -> list[object]:
    times_ms = row.predicted_ms, row.rtt_ms, row.queue_ms, row.service_ms, row.penalty_ms
    return [rounded(time_ms, 2) for time_ms in times_ms]


def _who(row: ConsideredSite) -> list[object]:
    here = " (here)" if row.is_local else ""
    return [row.site[:8], f"{row.name}{here}", row.jurisdiction]
