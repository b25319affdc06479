"""The share of the time in which four sites train on slow links, beside a plain DiLoCo loop over ``torch.distributed``.

Run: make bench-utilisation      (or: python benchmarks/bench_utilisation.py; about 25 minutes)
Needs root. With any option but --only, the figures are printed and not stored.

Each site runs in a network namespace whose interface sends and receives at a limited rate (TBF), without added delay.
The model has 25 million parameters. A round has 100 steps of 0.2 s, in which a site sleeps as if it waited for a GPU.
The weights change at random, and evaluation takes no time. All variants use DiLoCo's outer optimizer, and every round
counts all four sites. The plain loop averages by one all-reduce in float32 with gloo. It stores nothing, and does not
outlive the loss of a site.

Each variant is one run. After its first round, the links are slowed after every second round, so each point is one
measurement over two whole rounds. The time spent training is the sum of the steps that the training code has printed,
as a mean over the sites. Bytes are counted at the interfaces, and given in models of float32 (100 MB). All four sites
share one machine's cores and disk, so quantizing, hashing and storing take longer than at separate sites.

Atoll's plain exchange is left out below 100 Mbit/s, where its rounds would take minutes.
"""

import json
import os
import re
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import harness
from daemon_cluster import Daemon, FinalFailure, check_not_failed, wait_for
from limited_links import bind_rows, count_bytes, limit_links, limited_sites
from mesh_network import Network
from report import Row, check_complete, leave_out, publish, row, show

SITES = 4
DEFAULTS = {"layers": 25, "steps": 100, "rounds": 2, "rates": [1000, 200, 100, 50, 25]}
LAYER_BYTES = 4e6
ROUND_S_MAX = 300
"""Four times the longest round that is expected."""
LAST_STEP_S = 1.0
"""By then a step that was under way has been printed."""
GOAL_RATE, BUSY_GOAL, SENT_GOAL = 200, 90.0, 0.3
"""For the variant with overlap: at so many Mbit/s, the least percentage of training, and the most models sent."""
PLAIN_RATE_MIN = 100
DILOCO = {"outer": "nesterov", "outer_rate": 0.7}
FOUR_BITS = DILOCO | {"update_bits": 4, "result_bits": 4, "ranges": SITES}
TITLES = {
    "overlap": "Atoll, 4 bits, ranges, overlap = 0.2",
    "4bit": "Atoll, 4 bits, ranges",
    "plain": "Atoll, plain exchange",
    "gloo": "torch.distributed, float32",
}
JOB_KEYS = {"overlap": FOUR_BITS | {"overlap": 0.2}, "4bit": FOUR_BITS, "plain": DILOCO}


class Training(NamedTuple):
    """A run that goes on until it is stopped."""

    rounds_done: Callable[[], int]
    read_logs: Callable[[], list[str]]
    """What each site's training code has printed."""


class Boundary(NamedTuple):
    """The end of a round."""

    round: int
    at: float
    sent_bytes: list[int]


def main() -> int:
    """Measure each variant, and store each point as it comes."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=TITLES, default=[*TITLES], help="the variants to measure")
    parser.add_argument("--layers", type=int, help="millions of parameters")
    parser.add_argument("--steps", type=int, help="steps of a round")
    parser.add_argument("--rounds", type=int, help="rounds of a point")
    parser.add_argument("--rates", type=int, nargs="+", help="Mbit/s, the fastest first")
    parser.set_defaults(**DEFAULTS)
    args = parser.parse_args()
    is_stored = all(getattr(args, name) == value for name, value in DEFAULTS.items())

    failures = []
    with limited_sites(SITES, f"{args.rates[0]}mbit", bind_rows) as (net, sites):
        for variant in args.only:
            rows: list[Row] = []
            try:
                for point in measure(net, start(variant, net, sites, args), variant, args):
                    rows += point
                    if is_stored:
                        publish("utilisation", {TITLES[variant]: rows})
                    else:
                        print(TITLES[variant])
                        show(point)
            except AssertionError as error:
                print(error, flush=True)
                failures.append(f"{TITLES[variant]}: {str(error).splitlines()[0]}")
    for failure in failures:
        leave_out(failure)
    check_complete()
    return 0


def start(variant: str, net: Network, sites: list[Daemon], args: Namespace) -> AbstractContextManager[Training]:
    """Return a variant's run."""
    if variant == "gloo":
        return plain_loop(net, sites[0].folder, args)
    return atoll_job(sites, JOB_KEYS[variant], args)


def measure(net: Network, run: AbstractContextManager[Training], variant: str, args: Namespace) -> Iterator[list[Row]]:
    """Yield the rows of each rate."""
    rates = [rate for rate in args.rates if variant != "plain" or rate >= PLAIN_RATE_MIN]
    limit_links(net, f"{args.rates[0]}mbit")
    with run as training:

        def wait_for_round(round_: int) -> Boundary:
            limit_s = args.rounds * ROUND_S_MAX
            done = wait_for(lambda: (now := training.rounds_done()) >= round_ and now, limit_s, f"round {round_}")
            return Boundary(done, time.monotonic(), count_bytes(net, SITES, "tx"))

        first = wait_for_round(1)
        for rate, next_rate in zip(rates, [*rates[1:], args.rates[0]], strict=True):
            last = wait_for_round(first.round + args.rounds)
            limit_links(net, f"{next_rate}mbit")
            time.sleep(LAST_STEP_S)
            yield make_rows(rate, first, last, training.read_logs(), args.layers, has_goals=variant == "overlap")
            first = last


def make_rows(
    rate: int, first: Boundary, last: Boundary, logs: Sequence[str], layers: int, *, has_goals: bool
) -> list[Row]:
    """Return the figures of the rounds between two boundaries."""
    seconds, rounds = last.at - first.at, last.round - first.round
    steps = [re.findall(r"step from ([\d.]+) to ([\d.]+)", log) for log in logs]
    assert all(of_site and float(of_site[0][0]) < first.at for of_site in steps), "a log lacks its earlier steps"
    trained_s = sum(
        max(0.0, min(float(ended), last.at) - max(float(began), first.at))
        for of_site in steps
        for began, ended in of_site
    )
    sent_bytes = max(after - before for before, after in zip(first.sent_bytes, last.sent_bytes, strict=True))
    busy, sent = 100 * trained_s / SITES / seconds, sent_bytes / rounds / (layers * LAYER_BYTES)
    busy_goal, sent_goal = (BUSY_GOAL, SENT_GOAL) if has_goals and rate == GOAL_RATE else (None, None)
    return [
        row(f"{rate} Mbit/s: time spent training", busy, "%", busy_goal, is_least=True) | {"mbit_per_s": rate},
        row(f"{rate} Mbit/s: a round", seconds / rounds, "s"),
        row(f"{rate} Mbit/s: sent by the busiest site in a round", sent, "models", sent_goal),
    ]


@contextmanager
def atoll_job(sites: list[Daemon], keys: dict[str, object], args: Namespace) -> Iterator[Training]:
    """Run a job with these keys."""
    hub = sites[0]
    code = Path(__file__).with_name("utilisation_task.py").read_text()
    (hub.folder / "task.py").write_text(re.sub(r"LAYERS = \d+", f"LAYERS = {args.layers}", code))
    keys = keys | {
        "name": "utilisation",
        "dataset": "rows",
        "code": "task.py",
        "rounds": 100,
        "round_steps": args.steps,
        "sites_min": SITES,
    }
    (hub.folder / "job.toml").write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
    job = hub.json("job", "submit", str(hub.folder / "job.toml"))["id"]

    def rounds_done() -> int:
        check_not_failed(status := hub.listed_job(job))
        return int(status["round"])

    def has_trainers() -> bool:
        return any(job in process["name"] for site in sites for process in site.get("/1/status")["processes"])

    try:
        yield Training(
            rounds_done, lambda: [next(site.state_dir.rglob(f"{job}/work.log")).read_text() for site in sites]
        )
    finally:
        print(hub.cli("job", "show", job, ok=False).stdout, flush=True)
        hub.cli("job", "cancel", job, ok=False)
        wait_for(lambda: not has_trainers(), 60, "the trainers end", sites)


@contextmanager
def plain_loop(net: Network, folder: Path, args: Namespace) -> Iterator[Training]:
    """Run a process of ``utilisation_gloo.py`` in each namespace; the sites there are idle."""
    script = Path(__file__).with_name("utilisation_gloo.py")
    group = {"MASTER_ADDR": net.host(0), "MASTER_PORT": "29500", "WORLD_SIZE": str(SITES), "GLOO_SOCKET_IFNAME": "eth0"}
    logs, processes = [folder / f"gloo-{rank}.log" for rank in range(SITES)], []

    def rounds_done() -> int:
        for process, log in zip(processes, logs, strict=True):
            if process.poll() is not None:
                raise FinalFailure(log.read_text()[-2000:])
        return logs[0].read_text().count(" is done")

    with ExitStack() as stack:
        for rank, log in enumerate(logs):
            process = subprocess.Popen(
                [*net.within(rank), sys.executable, script, str(args.layers), str(args.steps)],
                env=os.environ | group | {"RANK": str(rank)},
                stdout=stack.enter_context(log.open("w")),
                stderr=subprocess.STDOUT,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield Training(rounds_done, lambda: [log.read_text() for log in logs])


if __name__ == "__main__":
    raise SystemExit(main())
