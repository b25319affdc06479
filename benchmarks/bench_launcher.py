"""What a launcher adds to a round of training, and how soon a rack is free again. It needs root.

Run: make bench-launcher

One site trains a tiny model with two ranks: first as local processes, which stay warm between rounds, then under Slurm
on two idle nodes. The nodes are network namespaces of this machine, so they share its processors and its disk. The
first round of each job is left out.
"""

import time
from collections.abc import Callable
from itertools import pairwise

import harness
from daemon_cluster import Daemon, found, has_finished, running, scratch, wait_for
from rack import Rack, pretended_rack
from report import publish, row

ROUNDS, TRIES = 8, 3
CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return table["x"][:, None], table["y"].long()
"""
ENDLESS = "def train(model, data):\n    import time\n    open('../training', 'w').close()\n    time.sleep(1000)\n"


def submit(site: Daemon, code: str) -> str:
    """Submit a job with two processes."""
    (site.folder / "job.py").write_text(code)
    keys = f'name = "job"\ncode = "job.py"\ndataset = "data"\nrounds = {ROUNDS}\nprocesses = 2\nsites_min = 1'
    (site.folder / "job.toml").write_text(keys)
    return site.json("job", "submit", str(site.folder / "job.toml"))["id"]


def rounds_s(site: Daemon) -> list[float]:
    """Run a job, and return the time between its commits."""
    job = submit(site, CODE)
    wait_for(lambda: has_finished(site.get(f"/1/jobs/{job}")), 600, of=[site])
    return [b - a for a, b in pairwise(round_["committed_at"] for round_ in site.get(f"/1/jobs/{job}")["rounds_done"])]


def seconds_until(is_done: Callable[[], object]) -> float:
    """Wait for a condition."""
    began = time.monotonic()
    wait_for(is_done, 120)
    return time.monotonic() - began


def recoveries_s(site: Daemon, rack: Rack) -> tuple[float, float, float]:
    """Kill a rank, then the agent, then cancel the job; return how long the rack took to react to each."""

    def training() -> list[object]:
        return wait_for(lambda: [*rack.shared.glob("*/work/training")], 120, of=[site])

    def queue() -> set[str]:
        return set(rack.slurm("squeue", "-ho", "%i").split())

    def is_free() -> bool:
        return not queue() and not [*rack.shared.iterdir()]

    job = submit(site, CODE + ENDLESS)
    first, before = training(), queue()
    rack.trainers_on("n2")[0].kill()
    retried_s = seconds_until(lambda: queue() - before)
    wait_for(lambda: training() != first, 120)
    site.kill()
    dead_s = seconds_until(is_free)
    site.start().wait_ready()
    training()
    site.cli("job", "cancel", job)
    return retried_s, dead_s, seconds_until(is_free)


def main() -> None:
    """Measure and publish."""
    harness.argument_parser(__doc__).parse_args()
    with scratch() as folder, pretended_rack(folder) as rack, running(site := found(folder, "rack")):
        rack.start_slurm()
        (site.folder / "rows.csv").write_text("x,y\n" + "".join(f"{n / 200},{n % 2}\n" for n in range(200)))
        data = f'[datasets.data]\npath = "{site.folder}/rows.csv"\ncode = "signers"\n'
        site.configure(f"{data}[training.code]\nprocesses = 2")
        local = rounds_s(site.start().wait_ready())
        site.stop()
        site.configure(data + rack.settings(rack.srun("--ntasks={processes}", "--ntasks-per-node=1", "-K")))
        launched = rounds_s(site.start().wait_ready())
        retried, dead, cancelled = zip(*(recoveries_s(site, rack) for _ in range(TRIES)), strict=True)
    usual_s = row("", local)["value"]
    rows = [
        row("round with local processes", local, "s"),
        row("what Slurm and new processes add to a round", [seconds - usual_s for seconds in launched], "s", 10),
        row("rank killed to next attempt submitted", retried, "s", 5),
        row("agent killed to nothing in Slurm or the shared folder", dead, "s", 10),
        row("job cancelled to nothing in Slurm or the shared folder", cancelled, "s", 10),
    ]
    publish("launcher", {"": rows})


if __name__ == "__main__":
    main()
