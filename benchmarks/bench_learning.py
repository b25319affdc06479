"""What a few labels win back, how often a site takes a worse version, and how often the drift alarm is false.

Run: make bench-learning

**Candidates with a known truth.** Each situation has a slightly worse, a broken and a clearly better candidate, and
each is compared with 200 seeds. A broken one may lead in the metric. Atoll's own code finds one-sided feedback, chooses
what a person labels, weighs the labels and decides. The *sign test* is the rule of earlier releases, on the same
requests. Requests are independent, and most sites have no earlier samples, which is the harder case. A comparison lasts
for 400 to 20,000 requests. It is looked at whenever they have grown by a fifth and by 25, which is less often than at a
site. One-sided labels cannot show that a candidate is better, so it should not be accepted then. Where a class has
*many false alarms*, the broken candidate drops most of them, so that the class's F1 holds with half the recall.

**Failures.** Devices report every four hours, and a complete log arrives each week, for eight weeks. A failure lasts 8
to 48 hours and a false alarm 4 to 24, and a version sees all of it or nothing. Atoll's own code groups the readings,
decides after each log, and probes the alarms; there are 200 seeds. With a new candidate each week, the run takes 16
weeks, and counts if any of them is accepted. All 16 are equally good, and know the earlier readings by heart. Where
the labels lack a kind, it makes up half of all failures, and one sensor shows it. *Each reading as a case* is the rule
of earlier releases. `python benchmarks/bench_learning.py --failures` measures only these tables.

The tables *Labels*, *Comparison* and *Drift* simulate sites on Fashion-MNIST (Zalando Research, MIT licence), whose
labels stand in for a person. Atoll's own code chooses the samples, decides and watches for drift. Training is FedAvg of
a small network in numpy, not an Atoll job.

**Labels.** Of six sites, two get a camera turned by 20 degrees and two a dark, noisy one. Each site has 2,000 old
labelled images, and half of each batch comes from them. It labels 50 new images, or all 2,000, and the job runs for 40
rounds in both cases. With 50, a site serves the result only if its comparison accepts it, which takes further labels
among up to 10,000 later images. Accuracy is measured on 10,000 others. Five seeds.

**Comparison.** Each pair of versions from those runs is compared in each direction, at each kind of site, on those
10,000 images in random order. The truth is the accuracy on all of them.

**Drift.** 50 sites run for a year after their first week. An hour has 100 objects of five frames each, the mix of
classes changes by the hour, and the light follows the day. There are no seasons, and no weather.
"""

import argparse
import copy
import gzip
import subprocess
from collections import defaultdict
from itertools import permutations
from pathlib import Path
from random import Random
from statistics import fmean

import harness  # noqa: F401 - makes the tests' helpers importable
import numpy as np
from learning_failures import failure_situations
from learning_situations import by_person, near_limit, situations
from PIL import Image
from report import Row, publish, row
from threadpoolctl import threadpool_limits

from agent.features.learning.logic.drift import REFERENCE_WINDOWS, WINDOW_S, Drift
from agent.features.learning.logic.evidence import case_of
from agent.features.learning.logic.sampling import DAY_S, Sampler
from agent.logic.serving.model_answers import Result
from tests.cameras import cached

KINDS = ("turned", "dark", "unchanged")
SEEDS, POOL, FEW, ROUNDS = 5, 2000, 50, 40
DRIFT_SITES, YEAR_HOURS, OBJECTS, FRAMES = 50, 8760, 100, 5
LIGHTS = (1.0, 0.95, 0.9, 0.85)


def fashion(part):
    def unpack(path: Path) -> None:
        subprocess.run(["apt-get", "download", "dataset-fashion-mnist"], cwd=path.parent, check=True)
        subprocess.run(["dpkg-deb", "--extract", *path.parent.glob("*.deb"), path.parent], check=True)
        (path.parent / "usr/share/datasets/fashion-mnist").rename(path)

    images, labels = (
        np.frombuffer(gzip.decompress((cached("fashion", unpack) / f"{part}-{name}-ubyte.gz").read_bytes()), "u1")
        for name in ("images-idx3", "labels-idx1")
    )
    return images[16:].reshape(-1, 784) / np.float32(255), labels[8:].astype(int)


def turned(images, degrees):
    origins = np.asarray(Image.fromarray(np.arange(1, 785, dtype="i4").reshape(28, 28)).rotate(degrees)).ravel()
    return np.ascontiguousarray(images[:, origins - 1] * (origins > 0))


def darkened(images, light, rng):
    return np.clip(images * light + 0.08 * (1 - light) * rng.standard_normal(images.shape, "f4"), 0, 1)


def as_seen(kind, images, rng):
    return turned(images, 20) if kind == "turned" else darkened(images, 0.3, rng) if kind == "dark" else images


def forward(net, images):
    """Return the hidden layer and the probabilities."""
    hidden = np.maximum(images @ net[0] + net[1], 0)
    logits = hidden @ net[2] + net[3]
    odds = np.exp(np.maximum(logits - logits.max(1, keepdims=True), -30))
    return hidden, odds / odds.sum(1, keepdims=True)


def trained(net, parts, rates, batch, rng):
    """SGD, with an equal share of each batch from each of ``parts``."""
    net = copy.deepcopy(net)
    for rate in rates:
        picks = [rng.integers(len(labels), size=batch // len(parts)) for _, labels in parts]
        x, y = (np.concatenate([part[at][pick] for part, pick in zip(parts, picks, strict=True)]) for at in (0, 1))
        hidden, error = forward(net, x)
        error[np.arange(batch), y] -= 1
        error *= rate / batch
        back = error @ net[2].T * (hidden > 0)
        for values, change in zip(net, (x.T @ back, back.sum(0), hidden.T @ error, error.sum(0)), strict=True):
            values -= change  # noqa: PLW2901 - in place
    return net


def first_version(images, labels, rng):
    shapes = (((784, 64), 0.05), (64, 0), ((64, 10), 0.15), (10, 0))
    net = [rng.standard_normal(shape, "f4") * scale for shape, scale in shapes]
    return trained(net, [(images, labels)], np.linspace(0.2, 0, 2000).tolist(), 64, rng)


def federated(net, new, old, rng):
    """Return the result of each round."""
    found = [net]
    for _ in range(ROUNDS):
        updates = [trained(found[-1], parts, [0.05] * 12, 32, rng) for parts in zip(new, old, strict=True)]
        found.append([np.mean(layers, 0) for layers in zip(*updates, strict=True)])
    return found[1:]


def sampled(net, images, labels):
    """What a data set keeps of one day's requests."""
    sampler = Sampler(Random(0))
    results = (Result(None, str(scores.argmax()), float(scores.max())) for scores in forward(net, images)[1])
    kept = [at for at, result in enumerate(results) if sampler.choose(result, at * DAY_S / POOL, FEW)][:FEW]
    return images[kept], labels[kept]


def compared(served, candidate, labels, rng):
    drawn = rng.permutation(len(labels))
    rows = [[*map(str, answers)] for answers in np.stack([served, candidate, labels], 1)[drawn].tolist()]
    cases, traffic = [case_of(*answers) for answers in rows], [case_of(*answers[:2]) for answers in rows]
    return by_person("balanced_accuracy", [*"0123456789"], cases, traffic)


def one_fleet(train, test, rng, figures, verdicts):
    order = rng.permutation(len(train[1]))
    images, labels = train[0][order], train[1][order]
    base = first_version(images[:20_000], labels[:20_000], rng)

    def of_sites(start, kinds):
        cuts = (slice(start + at * POOL, start + (at + 1) * POOL) for at in range(len(kinds)))
        return [(as_seen(kind, images[cut], rng), labels[cut]) for kind, cut in zip(kinds, cuts, strict=True)]

    old, new = of_sites(0, ["unchanged"] * 6), of_sites(20_000, KINDS * 2)
    few, many = federated(base, [sampled(base, *batch) for batch in new], old, rng), federated(base, new, old, rng)
    for kind in KINDS:
        seen = as_seen(kind, test[0], rng)
        answers = [forward(net, seen)[1].argmax(1) for net in (base, few[-1], many[-1], few[3], many[3], many[15])]
        accuracy = [100 * float(np.mean(answer == test[1])) for answer in answers]
        for cut in (slice(40_000, 50_000), slice(50_000, 60_000)):  # what its two sites see later
            x, y = as_seen(kind, images[cut], rng), labels[cut]
            is_accepted, spent = compared(*(forward(net, x)[1].argmax(1) for net in (base, few[-1])), y, rng)
            served = accuracy[is_accepted]
            figures[kind].append((accuracy[0], served, accuracy[2], spent))
        for first, other in permutations(range(len(answers)), 2):
            is_accepted, _ = compared(answers[first], answers[other], test[1], rng)
            verdicts.append((accuracy[other] - accuracy[first], is_accepted))


def retraining(train, test) -> dict[str, list[Row]]:
    figures, verdicts, labels, comparison = defaultdict(list), [], [], []
    for seed in range(SEEDS):
        one_fleet(train, test, np.random.default_rng(seed), figures, verdicts)
    for kind, runs in figures.items():
        before, few, many, spent = np.mean(runs, 0).tolist()
        labels.append(
            row(f"{kind}: accuracy with 50 labels", few, "%", others={"before": before, "2,000 labels": many})
        )
        if kind != "unchanged":
            share = 100 * (few - before) / (many - before)
            labels.append(row(f"{kind}: share of what 2,000 labels win back", share, "%", 66.7, is_least=True))
        labels.append(row(f"{kind}: further labels for the comparison", spent))
    for title, low, high in (
        ("worse", -100, 0),
        ("worse by less than 1 point", -1, 0),
        ("better by 1 to 5 points", 1, 5),
        ("better by more", 5, 100),
    ):
        shares = [100 * share for change, share in verdicts if low <= change < high]
        comparison.append(row(f"accepted: {title} ({len(shares)} pairs)", fmean(shares), "%", 5 if low < 0 else None))
    return {"Labels": labels, "Comparison": comparison}


def alarm_hours(drift, confidence, mix, hours, rng):
    """Run a site for some hours; ``confidence`` is by light, class and image. Returns when alarms began."""
    counts = rng.multinomial(OBJECTS, rng.dirichlet(30 * mix, hours))
    classes = np.repeat(np.tile(np.arange(10), hours), counts.ravel()).reshape(hours, -1)
    light = abs((drift.hour + np.arange(hours)[:, None]) % 24 - 12) * len(LIGHTS) // 13
    means, found = confidence[light, classes, rng.integers(confidence.shape[2], size=classes.shape)].mean(1), []
    for hour, mean in enumerate(means.tolist(), start=1):
        before = drift.since_s
        drift.observe(mean, drift.hour * WINDOW_S, OBJECTS * FRAMES)
        drift.advance((drift.hour + 1) * WINDOW_S)
        if drift.since_s and not before:
            found.append(hour)
    return found


def drift_alarms(train, test) -> list[Row]:
    rng = np.random.default_rng(0)
    net, (images, labels) = first_version(train[0][:20_000], train[1][:20_000], rng), test

    def answers(seen):
        found = np.stack([forward(net, darkened(seen, light, rng))[1] for light in LIGHTS])
        return found.max(2)[:, np.argsort(labels).reshape(10, -1)], 100 * np.mean(found.argmax(2) == labels)

    usual, before = answers(images)
    sites = [(Drift(), rng.dirichlet(np.full(10, 5))) for _ in range(DRIFT_SITES)]
    false = [len(alarm_hours(drift, usual, mix, REFERENCE_WINDOWS + YEAR_HOURS, rng)) for drift, mix in sites]
    rows = [row("false alarms a site and year", fmean(false), "", 1), row("the same at the worst site", max(false))]
    changes = {f"light {light:.0%}": darkened(images, light, rng) for light in (0.6, 0.3)}
    for title, seen in (
        changes | {f"turned by {degrees} degrees": turned(images, degrees) for degrees in (10, 20, 90)}
    ).items():
        changed, after = answers(seen)
        hours = [at for drift, mix in sites for at in alarm_hours(copy.deepcopy(drift), changed, mix, 48, rng)[:1]]
        what = f"{title}, accuracy {before:.0f} to {after:.0f} %"
        rows.append(row(f"{what}: time to the alarm, at the {len(hours)} sites with one in 48 h", hours, "h"))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--failures", action="store_true", help="only the situations with failures of devices")
    is_only_failures = parser.parse_args().failures
    publish("learning", failure_situations())
    if is_only_failures:
        return
    train, test = fashion("train"), fashion("t10k")
    with threadpool_limits(1):
        known_truth = situations() | near_limit()
        publish("learning", known_truth | retraining(train, test) | {"Drift": drift_alarms(train, test)})


if __name__ == "__main__":
    main()
