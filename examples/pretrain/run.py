"""Four unequal sites pretrain a small GPT, and its loss is compared with plain DiLoCo and with pooled data."""

import argparse
import json
import multiprocessing
import re
import shutil
import sys
import threading
import time
import tomllib
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path
from statistics import fmean

HERE = Path(__file__).resolve().parent
sys.path.insert(1, str(HERE.parent))

try:
    import corpus
    import plain
    import psutil
    import torch
    import updates
    from local_fleet import Failed, Fleet, say, step, until
    from safetensors.torch import save_file
    from transformers import AutoConfig, AutoModelForCausalLM

    from agent.client import Client
except ModuleNotFoundError as error:
    sys.exit(f"{error}: install Atoll with the extras train and language; see README.md")

FIRST_SITES, SLOW_SITE, LATE_SITE = ("oslo", "rome", "graz"), "graz", "lyon"
JOINS_AFTER_SHARE, KILLED_AFTER_SHARE = 0.05, 0.4  # of the job's samples
SHORT_ROWS, SHORT_ROUND_STEPS = 1200, 4
# Each names all four keys, because the recipe would choose those that are left out.
EXCHANGES = {
    "plain": {"update_bits": 32, "result_bits": 32, "ranges": 1, "overlap": 0.0},
    "small": {"update_bits": 4, "result_bits": 4, "ranges": 4, "overlap": 0.0},
    "overlap": {"update_bits": 4, "result_bits": 4, "ranges": 4, "overlap": 0.2},
}
ORDERS = 3  # of the rows, for plain DiLoCo, whose loss varies by up to 4 % with the order
DIFFERENCES_MAX = {"plain DiLoCo": 0.02, "replay": 0.01}
OVERLAP_DIFFERENCE_MAX = 0.03
HALT_S, HALTS_BETWEEN_SEARCHES = 0.05, 20
SETTINGS = """
[training]
threads = 1        # four sites share this machine

[training.shared]
code = "signers"   # otherwise each operator approves the recipe with `atoll code approve`
"""


class Story:
    def __init__(self, fleet, folder, samples):
        self.fleet, self.folder, self.samples = fleet, folder, samples
        self.job_id = self.watcher = None
        self.rounds_shown = 0

    def submit(self):
        step(f"Three sites start. The trainer of {SLOW_SITE} will be halted for half of the time")
        first, *_ = [self.fleet.add(name, SETTINGS, tier="core") for name in FIRST_SITES]
        step("The corpus is shared, and the job is submitted")
        # corpus.py has shuffled the documents, and the logs are to name rows by their numbers in its files.
        first.atoll("dataset", "push", self.folder / "corpus", "--name", "corpus", "--keep-order")
        say(f"{first.name}$ atoll job submit job.toml")
        self.job_id = first.json("job", "submit", self.folder / "job.toml")["id"]
        self.watcher = Client(first.config, quiet=True)

    def join_late(self):
        self.follow("has its first rounds", lambda job: self.share_done(job) >= JOINS_AFTER_SHARE)
        step("A fourth site joins")
        self.fleet.add(LATE_SITE, SETTINGS, tier="core")
        self.follow(f"counts an update of {LATE_SITE}", lambda job: LATE_SITE in samples_by_site(job))

    def kill_aggregator(self):
        job = self.follow("is under way", lambda job: self.share_done(job) >= KILLED_AFTER_SHARE)
        aggregator = self.fleet.site(job["aggregator"])
        step(f"The aggregator {aggregator.name} is killed, and starts again when another site has taken over")
        self.watcher = Client(self.fleet.site(LATE_SITE).config, quiet=True)
        aggregator.kill()
        self.follow("has a new aggregator", lambda later: later["rounds_done"][-1]["epoch"] > job["epoch"])
        aggregator.start()

    def finish(self):
        job = self.follow("ends", lambda job: job["state"] == "finished")
        say(f"{LATE_SITE}$ atoll job result {self.job_id} --out result")
        self.fleet.site(LATE_SITE).atoll("job", "result", self.job_id, "--out", self.folder / "result", quiet=True)
        say("samples: " + ", ".join(f"{name} {count:,}" for name, count in samples_by_site(job).items()))
        return job

    def share_done(self, job):
        return samples_by_site(job).total() / self.samples

    def follow(self, what, is_reached):
        """Print the job's rounds until it has reached something, and return its state."""

        def look():
            job = self.watcher.run(f"job show {self.job_id}", check=False)  # sites are off at times
            for done in job["rounds_done"][self.rounds_shown :]:
                counted = ", ".join(f"{update['name']} {update['samples']}" for update in done["counted"])
                say(f"round {done['round']:2}  aggregator {done['aggregator']}  samples: {counted}")
                self.rounds_shown += 1
            if is_reached(job):
                return job
            if job["state"] in ("failed", "finished"):
                raise Failed(f"the job has {job['state']} before it {what}: {job['reason']}")
            return None

        return until(f"the job {what}", look)


def samples_by_site(job):
    counts = Counter()
    for done in job["rounds_done"]:
        for update in done["counted"]:
            counts[update["name"]] += update["samples"]
    return counts


@contextmanager
def slowed_down(site):
    """Halt the site's trainer for half of the time, as if it had a slower processor."""
    is_over = threading.Event()

    def halt_by_turns():
        while not is_over.is_set():
            trainers = [process for process in psutil.process_iter(["cwd"]) if is_trainer(process.info["cwd"])]
            for act in [psutil.Process.suspend, psutil.Process.resume] * HALTS_BETWEEN_SEARCHES:
                for trainer in trainers:
                    with suppress(psutil.Error):
                        act(trainer)
                time.sleep(HALT_S)

    def is_trainer(folder):
        return folder and Path(folder).is_relative_to(site.state / "jobs")

    thread = threading.Thread(target=halt_by_turns)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def prepare(folder, exchange, seed, *, is_short):
    """Write the job's files, and return its keys and the number of samples in all its epochs."""
    step("Python's own documentation becomes a tokenizer and rows of tokens")
    shutil.copytree(HERE / "model", folder / "model")
    text = (HERE / "job.toml").read_text()
    if is_short:
        text = re.sub(r"round_steps = \d+", f"round_steps = {SHORT_ROUND_STEPS}", text)
    text = re.sub(r"seed = \d+", f"seed = {seed}", text)
    text = "".join(f"{key} = {value}\n" for key, value in EXCHANGES[exchange].items()) + text
    (folder / "job.toml").write_text(text)
    job = tomllib.loads(text)
    config = AutoConfig.from_pretrained(folder / "model")
    corpus.write(folder / "corpus", folder / "model", config, SHORT_ROWS if is_short else None)
    torch.manual_seed(job["seed"])
    model = AutoModelForCausalLM.from_config(config)
    save_file(model.state_dict(), folder / job["start"])
    rows = len(plain.read_rows(folder, "train"))
    say(f"{rows:,} rows of {config.max_position_embeddings} tokens, for a model of {model.num_parameters():,} weights")
    return job, job["epochs"] * rows


def count_early_steps(rounds):
    """Print and return the share of the committed steps that sites took before they had the last round's result."""
    early, steps = Counter(), Counter()
    for update in chain.from_iterable(rounds):
        early[update.site] += update.early_steps
        steps[update.site] += len(update.steps)
    share = early.total() / steps.total()
    say(f"early steps: {share:.1%}; " + ", ".join(f"{site} {early[site]} of {steps[site]}" for site in steps))
    return share


def compare(folder, job, rounds, orders):
    """Print and return the held-out losses by their names, and those of plain DiLoCo for each order of the rows."""
    step(f"Plain PyTorch trains on the same tokens: with DiLoCo in {len(rounds)} rounds as well, and on pooled data")
    sizes = [(len(counted), sum(update.samples for update in counted)) for counted in rounds]
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        replay = pool.submit(plain.replay, folder, job, rounds)
        dilocos = [pool.submit(plain.diloco, folder, job, sizes, order) for order in range(orders)]
        pooled = pool.submit(plain.pooled, folder, job)
    atoll = plain.held_out_loss(folder, plain.read_model(folder, folder / "result/final.safetensors"))
    of_orders = [diloco.result() for diloco in dilocos]
    references = {"replay": replay.result(), "plain DiLoCo": fmean(of_orders), "pooled data": pooled.result()}
    say(f"held-out loss\n{'Atoll':13} {atoll:.4f}")
    for name, loss in references.items():
        say(f"{name:13} {loss:.4f}  Atoll differs by {atoll / loss - 1:+.2%}")
    say("plain DiLoCo is the mean over the orders of the rows: " + ", ".join(f"{loss:.4f}" for loss in of_orders))
    return {"Atoll": atoll, **references}, of_orders


def keep_logs(folder, job, logs, target):
    shutil.copytree(folder / "corpus", target / "corpus")
    (target / "job.json").write_text(json.dumps(job, indent=2))
    for name, log in logs.items():
        (target / f"{name}.log").write_text(log)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--exchange", choices=EXCHANGES, default="plain", help="small: 4 bits in both directions")
    parser.add_argument("--seed", type=int, default=1, help="for the first weights and the order of the rows")
    parser.add_argument("--short", action="store_true", help="too few tokens to judge the losses")
    parser.add_argument("--logs", type=Path, help="a new directory for the corpus, the sites' logs and the figures")
    return parser.parse_args()


def main():
    args = parse_arguments()
    with Fleet() as fleet:
        folder = fleet.folder / "job"
        job, samples = prepare(folder, args.exchange, args.seed, is_short=args.short)
        story = Story(fleet, folder, samples)
        with slowed_down(fleet.site(SLOW_SITE)):
            story.submit()
            story.join_late()
            story.kill_aggregator()
            finished = story.finish()
        if (counted := samples_by_site(finished).total()) != samples:
            raise Failed(f"the job has trained on {counted} samples instead of {samples}")
        logs = {name: site.json("job", "logs", finished["id"])["log"] for name, site in fleet.sites.items()}
        if args.logs:
            keep_logs(folder, finished, logs, args.logs)
        for site in fleet.sites.values():
            site.stop()

        rounds = updates.committed(finished, logs)
        early_share = count_early_steps(rounds)
        losses, of_orders = compare(folder, job, rounds, 1 if args.short else ORDERS)
        limits = dict.fromkeys(DIFFERENCES_MAX, OVERLAP_DIFFERENCE_MAX) if job["overlap"] else DIFFERENCES_MAX
        if args.logs:
            figures = {"losses": losses, "orders": of_orders, "limits": limits, "early_share": early_share}
            (args.logs / "figures.json").write_text(json.dumps(figures | {"rounds": len(rounds)}, indent=2))
        for name, limit in limits.items():
            if abs(losses["Atoll"] / losses[name] - 1) > limit and not args.short:
                raise Failed(f"Atoll's loss is not within {limit:.0%} of that of {name!r}")


if __name__ == "__main__":
    main()
