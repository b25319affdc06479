"""What ``atoll job submit --dry-run`` prints."""

from collections.abc import Iterator
from dataclasses import replace

from agent.cli.jobs.round_planning import Basis
from agent.cli.shared.client import Json
from agent.cli.shared.output import clean, size
from agent.logic.federation.planning.exchange_choice import CHOSEN_KEYS
from agent.logic.federation.planning.round_estimate import Circumstances, estimate_exchange, estimate_round
from agent.wire.catalog_documents import UPDATE_BITS, Job

STEPS = ("quantizing", "upload", "averaging", "download", "applying", "commit")


def report_estimate(job: Job, basis: Basis) -> Json:
    """Return what ``--json`` prints. A figure that cannot be estimated is None."""
    found, training_s = basis.found, basis.training_s
    exchange = None if found is None else estimate_exchange(job, found)
    slowest = replace(job, overlap=0.0) if basis.has_launcher_sites else job
    whole = None if found is None or training_s is None else estimate_round(slowest, found, training_s)
    return {
        **{key: getattr(job, key) for key in CHOSEN_KEYS},
        "exchange_note": job.exchange_note,
        "round_s": whole and whole.round_s,
        "busy_share": whole and whole.busy_share,
        "exchange_s": exchange and exchange.seconds,
        "hidden_s": whole and whole.hidden_s,
        "steps_s": {"training": training_s, **{step: exchange and getattr(exchange, f"{step}_s") for step in STEPS}},
        "sent_bytes": exchange and round(exchange.sent_bytes),
        "received_bytes": exchange and round(exchange.received_bytes),
        "rests_on": {**basis.origins, **_describe_ranges(job, found)},
    }


def _describe_ranges(job: Job, found: Circumstances | None) -> dict[str, str]:
    """Return why the sites do not share the traffic of the job's ranges equally."""
    if found is None or job.ranges == 1:
        return {}
    reasons = {}
    if found.count_relayed(found.sites):
        reasons["relay"] = (
            f"{found.hidden_sites} sites are behind NAT, and one hub is assumed to relay all ranges between them;"
            " it is less if they reach each other directly or through several hubs"
        )
    if found.metered_sites:
        owners = found.count_owners(found.sites)
        reasons["owners"] = f"only {owners} of {found.sites} sites can average ranges, because metered sites get none"
    return reasons


def format_estimate(report: Json) -> Iterator[str]:
    """Yield the lines for a person."""
    if note := report["exchange_note"]:
        yield f"the recipe {clean(note.splitlines()[0])}"
    if report["round_s"] is not None:
        yield f"a round takes about {report['round_s']:,.1f} s, and sites train {report['busy_share']:.0%} of the time"
    elif report["exchange_s"] is not None:
        yield f"a round takes about {report['exchange_s']:,.1f} s besides its training"
    else:
        yield "a round cannot be estimated"
    if report["exchange_s"] is not None:
        yield from _format_steps(report)
        sent, received = size(report["sent_bytes"]), size(report["received_bytes"])
        yield f"the busiest site sends {sent} and receives {received} in a round"
    yield "this rests on:"
    yield from (f"  {clean(origin)}" for origin in report["rests_on"].values())
    yield "  an assumed speed of the processors for quantizing, averaging and applying"


def _format_steps(report: Json) -> Iterator[str]:
    steps = {step: seconds for step, seconds in report["steps_s"].items() if seconds is not None}
    if report["hidden_s"]:
        steps["overlap"] = -report["hidden_s"]
    for step, seconds in steps.items():
        is_plain = step == "quantizing" and report["update_bits"] == UPDATE_BITS[0]
        yield f"  {'writing' if is_plain else step:<10} {seconds:>9,.1f} s"
