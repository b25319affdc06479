"""What DP-SGD costs on MNIST, and what an update still tells, with real trainers and gates on one machine.

Accuracy: `atoll job try`'s runner with `examples/private` (fixed features, one linear layer), 8 equal sites that each
add all the noise, 4 rounds of one epoch, on the 10,000 test images; one run each. "No noise" is the same model and
rounds without clipping, at the batch and rate that suit it. Membership: the recipe `mnist-2nn`, from parameters that
were trained on other images; 8 sites of 100 images, one update each, which is one of 10 rounds at epsilon 8. An
attacker ranks a site's images and 1,000 others by how far they lie in the span of the first layer's change, or by how
well their gradient agrees with the update. Means over the sites.
"""

import asyncio
import statistics
import tempfile
import tomllib
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from report import Row, row
from training_mnist import MNIST, ROOT, SITES, load, write_idx

from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.dry_run_simulation import JobDryRun
from agent.drivers.training.job_files import parse_job_file
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId
from agent.logic.federation.state.job_register_transitions import blob_digest
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import NO_PRIVACY, Job, Privacy
from agent.workers.aggregation.parameter_files import Stored, parse

TITLE = "Differential privacy, with real trainers on one machine"
EXAMPLE = ROOT / "examples/private/job.toml"
POINTS_MAX = {1: 5, 3: 4, 8: 3}
MEMBERS, STRANGERS = 100, slice(40_000, 41_000)
PLAIN = Job(JobId("plain"), "mnist-2nn", "digits", (), 10, 1, 32, 0.05, 1, 1, 600.0, "", ())


def rows(*, quick: bool) -> list[Row]:
    """Measure."""
    with tempfile.TemporaryDirectory() as folder:
        return asyncio.run(_rows(Path(folder), quick=quick))


async def _rows(folder: Path, *, quick: bool) -> list[Row]:
    rounds = 1 if quick else 4
    exact = await _accuracy(folder, rounds=rounds, privacy=NO_PRIVACY, batch=32, learning_rate=0.5)
    found = []
    for epsilon in (3,) if quick else POINTS_MAX:
        private = await _accuracy(folder, rounds=rounds, privacy=Privacy(epsilon=float(epsilon)))
        name = f"MNIST, {SITES} sites, epsilon {epsilon}"
        found += [
            row(f"{name}: accuracy", private, "%", others={"no noise": exact}),
            row(f"{name}: lost", exact - private, "points", POINTS_MAX[epsilon]),
        ]
    plain, private = await _membership(folder, 2 if quick else SITES)
    for attack, goal in (("span", 0.55), ("gradients", None)):
        name, others = f"membership test by {attack}, epsilon 8", {"plain update": plain[attack]}
        found.append(row(name, private[attack], "AUC", goal, others=others))
    return found


async def _accuracy(folder: Path, **keys: object) -> float:
    spec = parse_job_file(tomllib.loads(EXAMPLE.read_text()))
    bundle, scratch = make_bundle(spec, EXAMPLE), Path(tempfile.mkdtemp(dir=folder))
    job = spec.with_code(blob_digest(bundle.packed())).job(identifier=JobId("a"), committee=())
    trial = JobDryRun(replace(job, **keys), bundle, None, scratch, LocalData(str(MNIST)), SITES, scratch)
    try:
        return 100 * dict([tried async for tried in trial.rounds()][-1].metrics)["accuracy"]
    finally:
        await trial.close()


async def _membership(folder: Path, sites: int) -> list[dict[str, float]]:
    """The mean AUC of each attack, on plain updates and on private ones."""
    from sklearn.metrics import roc_auc_score

    images, labels = load("train")

    def data(some: slice) -> LocalData:
        place = Path(tempfile.mkdtemp(dir=folder))
        write_idx(place, "train", images[some], labels[some])
        write_idx(place, "t10k", images[-10:], labels[-10:])
        return LocalData(str(place))

    trainers, found = Trainers(jobs_dir=folder / "jobs"), []
    try:
        others = data(slice(50_000, None))
        first = await trainers.initialise(PLAIN, others)
        base = (await trainers.train(PLAIN, others, 1, first, 0)).update.rename(folder / "base")
        for job in (PLAIN, replace(PLAIN, id=JobId("private"), privacy=Privacy(epsilon=8.0))):
            areas: dict[str, list[float]] = {}
            for site in range(sites):
                own = slice(site * MEMBERS, (site + 1) * MEMBERS)
                update = (await trainers.train(job, data(own), 2, base, site)).update
                ranked = np.r_[own, STRANGERS]
                parameters = (parse(path.read_bytes()) for path in (base, update))
                for name, scores in _attacks(*parameters, images[ranked] / 255, labels[ranked]).items():
                    area = roc_auc_score(np.arange(len(ranked)) < MEMBERS, scores)
                    areas.setdefault(name, []).append(area)
            found.append({name: statistics.mean(some) for name, some in areas.items()})
    finally:
        await trainers.close()
    return found


def _attacks(base: Stored, update: Stored, images: NDArray, labels: NDArray) -> dict[str, NDArray]:
    """For each attack, a number for each image that is higher if the update seems to have been trained on it."""
    change = {name: np.float64(update.tensors[name]) - tensor for name, tensor in base.tensors.items()}
    _, sizes, directions = np.linalg.svd(change["0.weight"], full_matrices=False)
    span = directions[sizes > 1e-5 * sizes[0]]
    inside = np.linalg.norm(images @ span.T, axis=1) / np.linalg.norm(images, axis=1)
    layers, inputs = ("0", "2", "4"), [images]
    for name in layers:
        outputs = inputs[-1] @ base.tensors[f"{name}.weight"].T + base.tensors[f"{name}.bias"]
        inputs.append(np.maximum(outputs, 0))
    chances = np.exp(outputs - outputs.max(1, keepdims=True))
    error = np.eye(10)[labels] - chances / chances.sum(1, keepdims=True)
    agreement = squares = 0
    for name, given in zip(layers[::-1], inputs[-2::-1], strict=True):
        agreement += (error * (given @ change[f"{name}.weight"].T + change[f"{name}.bias"])).sum(1)
        squares += (error**2).sum(1) * ((given**2).sum(1) + 1)
        error = error @ base.tensors[f"{name}.weight"] * (given > 0)
    return {"span": inside, "gradients": agreement / np.sqrt(squares)}
