"""``atoll status``: one screen, at most 24 lines and one for each GPU, quick enough to watch."""

import argparse
import itertools

from agent.cli.cluster.status_models import describe_models, describe_requests
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import clean, print_json, size, span, utc
from agent.wire.answers.models import GpuUse
from agent.wire.answers.status import Certificate, JobBrief, Link, Network, Process, Status

SCREEN_LINES = 24
GPU_MODELS_MAX = 4
"""Names that fit the line of a GPU."""
LINES_PER_LIST_MAX = 3
"""Lines for each list (jobs, processes, workers). The models get as many, or else the rest of the screen."""


def status(args: argparse.Namespace) -> int:
    """Print the state of this site or another."""
    if args.site is None:
        answer = Status.read(admin_client(args).get("/1/status"))
    else:
        from agent.cli.shared.site_questions import SiteAsker  # noqa: PLC0415 - cryptography, for other sites
        from agent.wire.questions import NOTHING, STATUS  # noqa: PLC0415

        answer = SiteAsker(args, args.site).ask(STATUS, NOTHING)
    if args.json:
        print_json(answer)
    else:
        print("\n".join(lines(answer)))
    return 0


def lines(answer: Status) -> list[str]:
    """The screen."""
    members = answer.members
    hardware = answer.hardware
    provided = clean(hardware.providers)
    place = ", ".join(map(clean, (answer.region, answer.tier, answer.jurisdiction)))
    counts = f"{members.alive} alive, {members.suspect} suspect, {members.dead} dead, {members.left} left"
    age = span(answer.uptime_s)
    above = [
        f"{clean(answer.name)} is {clean(answer.state)} (up {age}, Atoll {clean(answer.version)})",
        *(f"  note     {clean(reason)}" for reason in answer.reasons[:LINES_PER_LIST_MAX]),
        f"site      {clean(answer.site[:16])}  {place}",
        f"cluster   {clean(answer.cluster[:16])}  {counts}",
        *_network(answer.network),
        *_link(answer.link),
        f"http      {clean(answer.http)}",
        f"requests  {describe_requests(answer.requests)}",
    ]
    below = [
        *_list("job", [*map(_job, answer.jobs)]),
        *(f"store     {clean(finding)}" for finding in answer.store[:LINES_PER_LIST_MAX]),
        f"identity  {_certificate(answer.certificate)}",
        f"hardware  {clean(hardware.profile)} ({clean(hardware.why)}); {provided}" + _sensor_readings(answer),
    ]
    if traffic := answer.traffic:  # older sites do not count it
        sent, received = size(traffic.sent_bytes), size(traffic.received_bytes)
        below.append(f"traffic   {sent} to other sites and {received} from them this month")
    below += _list("process", [_process(row) for row in answer.processes if row.worker is None])
    below += _list("worker", [_worker(row) for row in answer.processes if row.worker is not None])
    room = max(LINES_PER_LIST_MAX, SCREEN_LINES - len(above) - len(below))
    found = [*above, *_list("model", describe_models(answer), room), *below]
    gpus = answer.gpus  # older sites do not tell them
    return found[:SCREEN_LINES] + _list("gpu", [*map(_gpu, gpus)], len(gpus))


def _job(row: JobBrief) -> str:
    return (
        f"{clean(row.id)} {clean(row.state)}  round {row.round}/{row.rounds},"
        f" election {row.epoch}, aggregator {clean(row.aggregator)}"
    )


def _process(row: Process) -> str:
    return (
        f"{clean(row.name)} {clean(row.state)}"
        f"  pid {clean(row.pid)}, {size(row.rss_bytes or 0)}, {row.restarts} restarts" + _text_memory(row)
    )


def _gpu(row: GpuUse) -> str:
    """A GPU's memory and models."""
    total, names = row.total_bytes, [clean(model.model) for model in row.models]
    memory = f"{size(total - row.free_bytes)} of {size(total)} used" if total else "memory unknown"
    more = f" and {len(names) - GPU_MODELS_MAX} more" * (len(names) > GPU_MODELS_MAX)
    notes = "; trains" * row.trains + "; too hot" * row.is_hot
    return f"{clean(row.gpu)}  {memory}{notes}; {', '.join(names[:GPU_MODELS_MAX]) or 'no models'}{more}"


def _network(network: Network | None) -> list[str]:
    """Return a line about the network for a hidden site or a home; sites of older releases do not report it."""
    if network and network.hidden:
        homes = " and ".join(map(clean, network.homes))
        way = f"reached through {homes}" if homes else "no home relay is connected (see atoll doctor)"
        return [f"network   accepts no calls; {way}"]
    if network and (guests := network.guests):
        return [f"network   home relay of {guests} site{'s' * (guests != 1)}"]
    return []


def _link(link: Link | None) -> list[str]:
    """Return a line about the measured link; sites of older releases do not report it."""
    if not link or link.round_trip_ms is None:
        return []
    distant = link.distant_sites
    outside = f"; {distant} site{'s' * (distant != 1)} outside this LAN" if distant else ""
    return [f"link      {link.round_trip_ms:g} ms to the nearest site and back ({clean(link.setting)}){outside}"]


def _sensor_readings(answer: Status) -> str:
    """Temperature and power, as far as they are known; older sites do not tell them."""
    readings = ((answer.temperature_c, "°C"), (answer.power_w, "W"))
    return "".join(f"; {value:.0f} {unit}" for value, unit in readings if value is not None)


def _certificate(certificate: Certificate) -> str:
    until = f"{utc(certificate.expires_at)}, renewed from {utc(certificate.renew_at)} on"
    by = f", last by {clean(certificate.renewed_by)}" if certificate.renewed_by else ""
    return f"certificate until {until}{by}"


def _text_memory(row: Process) -> str:
    """Memory of a language model's texts."""
    if row.text_bytes is None:
        return ""
    return f"; texts take {size(row.text_bytes)} of {size(row.text_bytes_max)}"


def _worker(row: Process) -> str:
    """A model worker, its process, and what it runs on."""
    device = f"GPU {clean(row.device)}" if row.device else ""
    loading = f"{clean(row.loading)} being loaded" if row.loading else ""
    more = [loading, device, *(clean(provider) for provider in row.providers), clean(row.sandbox)]
    return (
        f"{clean(row.worker)} {clean(row.state)}  pid {clean(row.pid)},"
        f" {size(row.rss_bytes or 0)}, {clean(row.restarts)} restarts, {clean(row.models)} models"
        + "".join(f"; {text}" for text in more if text)
    )


def _list(title: str, rows: list[str], lines_max: int = LINES_PER_LIST_MAX) -> list[str]:
    shown = rows if len(rows) <= lines_max else rows[: lines_max - 1]
    titles = itertools.chain((title,), itertools.repeat(""))
    found = [f"{head:8}  {row}" for head, row in zip(titles, shown, strict=False)]
    if len(shown) < len(rows):
        found.append(f"          and {len(rows) - len(shown)} more (--json shows all)")
    return found
