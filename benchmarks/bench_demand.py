"""How soon real sites on delayed links answer a busy model nearby, and whether requests fail meanwhile.

Run: make bench-demand       (as root)

A core, a hub and two towers run in network namespaces. The round trip is 6 ms between the hub and its tower, which is
too small for the model, and 60 ms between all others. Each run pushes new models of 20 MB, whose first copy is at the
core. A client at a tower asks up to ten times a second, and never repeats a request.

The time runs from the first request to the first answer of the nearby site, so it includes the download and the load,
which the goal would allow on top. With one copy at most, the client keeps asking until the old copy has gone.
"""

import sys
import time
from collections import defaultdict

import harness
from daemon_cluster import Daemon, wait_for
from demand_cluster import Answer, ask, busy, four_sites, holders, push, write_model
from report import publish, row

MEGABYTES = 20
NEARBY_S_MAX = 30.0


def follow(sites: list[Daemon], model: str, tower: Daemon, host: str, *, is_only: bool) -> tuple[float, list[Answer]]:
    """Ask at a tower until ``host`` answers; return how long that took, and all answers."""
    began_at = time.monotonic()
    with busy(tower, model) as answers:
        first = wait_for(lambda: [answer for answer in answers if answer.site == host], 120, "it is near", sites)[0]
        if is_only:
            wait_for(lambda: holders(sites, model) == {host}, 60, "the old copy goes", sites)
        time.sleep(2)
    return first.at - began_at, answers


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--runs", type=int, default=3)
    runs = parser.parse_args().runs
    times_s: defaultdict[str, list[float]] = defaultdict(list)
    cold_s = []
    answers = []
    with four_sites() as by_name:
        sites = list(by_name.values())
        core, _, small, west = sites
        for run in range(runs):
            for number, (model, least, most) in enumerate(
                (("many", "1", "4"), ("single", "1", "1"), ("cold", "0", "1"))
            ):
                file = write_model(core.folder / "model.onnx", 3 * run + number, MEGABYTES)
                push(sites, file, f"{model}{run}", "--replicas-min", least, "--replicas-max", most)
            for name, model, tower, host in (
                ("a tower takes the model", "many", west, "west"),
                ("a hub takes it for a small tower", "many", small, "hub"),
                ("the only copy moves from the core to a tower", "single", west, "west"),
                ("the only copy follows the demand to the other region's hub", "single", small, "hub"),
            ):
                took_s, its_answers = follow(sites, f"{model}{run}", tower, host, is_only=model == "single")
                times_s[name].append(took_s)
                answers += its_answers
            began_at = time.monotonic()
            answers.append(ask(small, f"cold{run}"))
            cold_s.append(answers[-1].at - began_at)

    rows = [row(name, took_s, "s", NEARBY_S_MAX) for name, took_s in times_s.items()]
    rows.append(row("the first request for a model without a copy", cold_s, "s"))
    rows.append(row(f"failed requests, of {len(answers)}", sum(answer.status != 200 for answer in answers), "", 0))
    publish("demand", {"": rows})
    return 0


if __name__ == "__main__":
    sys.exit(main())
