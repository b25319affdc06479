"""Five real sites whose aggregator dies at chosen steps of secure sums."""

import json
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from daemon_cluster import Daemon, check_not_failed, found, make_member, running, scratch, start_together, wait_for

BEFORE_SURVIVORS = {
    "Train+Keep": "the committee stores the cohort",
    "MaskRequest": "sites mask",
    "AddEnvelopes": "it adds",
    "AddEnvelopes+Keep": "the committee stores the masked sum",
}
AFTER_SURVIVORS = {
    "SignatureRequest": "sites sign the survivors",
    "SharesRequest": "sites release shares",
    "Unmask": "it unmasks",
    "Unmask+Keep": "the committee stores the result",
}
STEPS = BEFORE_SURVIVORS | AFTER_SURVIVORS
"""By their names in ``dying_aggregator``."""
CODE = """
import torch

def model():
    line = torch.nn.Linear(1, 1)
    torch.nn.init.zeros_(line.weight)
    torch.nn.init.zeros_(line.bias)
    line.register_buffer("ballast", torch.zeros(140_000))  # enough for three ranges
    line.register_buffer("running_var", torch.ones(1))
    return line

def load(table):
    return table["x"][:, None], table["y"][:, None]

def train(model, data):
    ((model(data[0]) - data[1]) ** 2).mean().backward()
    with torch.no_grad():
        for one in model.parameters():
            one -= 0.2 * one.grad
    model.running_var.fill_(1e3 * data[1].var())

def evaluate(model, data):
    return {"values": model(data[0]), "targets": data[1]}
"""
"""Without random numbers, so two jobs have the same parameters if they count the same sites."""


@dataclass(frozen=True)
class Outcome:
    job: dict
    """As ``job show`` has it at the end."""
    killed: list[str]
    trained_again: int

    @property
    def parameters(self) -> list[str]:
        return [round_["parameters"] for round_ in self.job["rounds_done"]]


@contextmanager
def five_sites() -> Iterator[list[Daemon]]:
    """Each has the data set ``line``, with another number of rows and another slope.

    All but the first are in the region ``north``, and have the data set under that name too.
    """
    rng = np.random.default_rng(0)

    def bind(site: Daemon) -> None:
        number, path = int(site.name[1:]), site.folder / "line.csv"
        rows = (f"{x},{number * x + 1}" for x in rng.standard_normal(200 * number))
        path.write_text("\n".join(["x,y", *rows]))
        (site.folder / "line.py").write_text(CODE)
        _plan(site).mkdir(exist_ok=True)
        site.script = (str(Path(__file__).with_name("dying_aggregator.py")), str(_plan(site)))
        site.program = site.program and (site.program[0], *site.script)
        names = ["line", "north"] if number > 1 else ["line"]
        site.configure("".join(f'[datasets.{name}]\npath = "{path}"\ncode = "signers"\n' for name in names))

    with scratch() as folder:
        sites = [found(folder, "s1"), *(Daemon(folder, f"s{number}") for number in range(2, 6))]
        for site in sites:
            bind(site)
            if site is not sites[0]:
                make_member(sites[0], site, region="north")
        with running(*sites):
            start_together(*sites)
            yield sites


def run(
    sites: Sequence[Daemon],
    steps: Sequence[str],
    *,
    is_secure: bool = True,
    before_start: Callable[[Daemon], None] = lambda _: None,
    **keys: object,
) -> Outcome:
    """Run a job of one round for each of ``steps``, at which its aggregator dies; empty: it lives.

    By default every round needs all sites. The dead site is then started again at once if the survivors are not named
    yet, and otherwise only when the others have committed the round.
    """
    keys = {"dataset": "line", "rounds": len(steps), "sites_min": len(sites), **keys}
    lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
    lines += ["[privacy]", "secure_sum = true"] if is_secure else []
    file = sites[0].folder / "job.toml"
    file.write_text("\n".join(['name = "line"', 'code = "line.py"', *lines]))
    for number, step in enumerate(steps, 1):
        if step:
            (_plan(sites[0]) / f"{number} {step}").touch()
    job, killed = sites[0].json("job", "submit", str(file))["id"], []

    def living() -> list[Daemon]:
        return [site for site in sites if site.process and site.process.poll() is None]

    def view() -> dict:
        newest = max((site.get(f"/1/jobs/{job}") for site in living()), key=lambda view: view["round"])
        check_not_failed(newest)
        return newest

    for number, step in enumerate(steps, 1):
        if not step:
            continue
        wait_for(lambda: len(living()) < len(sites), 90, f"a site dies at {step}", sites)
        victim = next(site for site in sites if site not in living())
        victim.process = None
        killed.append(victim.name)
        if step in AFTER_SURVIVORS or keys["sites_min"] != len(sites):
            wait_for(lambda at=number: view()["round"] >= at, 90, f"a commit after {step}", sites)
        before_start(victim)
        victim.start().wait_ready()

    def ended() -> dict | None:
        now = view()
        is_whole = now["state"] == "finished" and len(now["rounds_done"]) == keys["rounds"]
        return now if is_whole else None

    last = wait_for(ended, 120, "the job ends", sites)
    log = (_plan(sites[0]) / "trained").read_text().splitlines()
    times = Counter(line for line in log if line.startswith(job))
    return Outcome(last, killed, times.total() - len(times))


def _plan(site: Daemon) -> Path:
    return site.folder.parent / "plan"
