"""The round's number, early stopping, ``start`` and ``evaluate_only`` on real sites, one of which runs 0.1.

Full-batch gradient descent on a linear model makes the mean of the sites' steps the step on the pooled rows, so plain
PyTorch tells what every round must give.
"""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import onnxruntime
import pytest
import torch
from daemon_cluster import (
    ROOT,
    Daemon,
    digits,
    has_finished,
    make_founder,
    make_member,
    running,
    scratch,
    start_together,
    that_met,
    wait_for,
)
from released_sites import released_program
from safetensors.torch import load_file, save_file
from sklearn.metrics import accuracy_score, log_loss

from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.local_data import read_local_data

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

GOOD_ROUNDS = 3
CODE = f"""
import torch

def model():
    layer = torch.nn.Linear(2, 2)
    torch.nn.init.zeros_(layer.weight), torch.nn.init.zeros_(layer.bias)
    return layer

def load(table):
    return torch.stack([table["a"], table["b"]], 1), table["ill"].long()

def train(model, data, round):
    print("ROUND", round)
    torch.nn.functional.cross_entropy(model(data[0]), data[1]).backward()
    torch.optim.SGD(model.parameters(), 0.5, maximize=round > {GOOD_ROUNDS}).step()
"""
OWN: dict = {}
exec(CODE, OWN)


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    random = np.random.default_rng(0)
    with scratch() as folder:
        every = [Daemon(folder, name) for name in ("hub", "north", "old")]
        make_founder(every[0])
        for site, rows in zip(every, (300, 500, 100), strict=True):
            if site is not every[0]:
                make_member(every[0], site)
            ill, path = random.random(rows) < 0.4, site.folder / "rows.csv"
            table = np.c_[random.normal(size=(rows, 2)) + np.outer(ill, [1.5, -1.0]), ill]
            np.savetxt(path, table, "%.4f", ",", header="a,b,ill", comments="")
            site.configure(f'[datasets.data]\npath = "{path}"\ncode = "signers"\nholdout = 0.2')
        every[2].program = released_program(folder / "released")
        with running(*every):
            start_together(*every)
            yield every


def job_file(hub: Daemon, source: str = CODE, **keys: object) -> str:
    keys = {"name": "ill", "code": "ill.py", "dataset": "data", "residency": ["DE"], **keys}
    (hub.folder / "ill.py").write_text(source)
    lines = (f"{key} = {json.dumps(value)}" for key, value in keys.items() if value is not None)
    (hub.folder / "ill.toml").write_text("\n".join(lines))
    return str(hub.folder / "ill.toml")


def run_job(sites: list[Daemon], source: str = CODE, **keys: object) -> dict:
    job = sites[0].json("job", "submit", job_file(sites[0], source, **keys))["id"]

    def shown() -> dict:
        found = sites[0].get(f"/1/jobs/{job}")
        is_over = found["state"] in ("finished", "failed")
        return found if is_over and len(found["rounds_done"]) == found["round"] else {}

    return wait_for(shown, 400, "the job ends", sites)


def pooled(sites: list[Daemon], side: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The rows of the two sites that take part: 0 those to train on, 1 those held out."""
    data = (LocalData(str(site.folder / "rows.csv"), holdout=0.2) for site in sites[:2])
    inputs, targets = zip(*(OWN["load"](read_local_data(part, {})[side]) for part in data), strict=True)
    return torch.cat(inputs), torch.cat(targets)


def reference(sites: list[Daemon], *rounds: int) -> torch.nn.Module:
    model = OWN["model"]()
    for number in rounds:
        model.zero_grad()
        OWN["train"](model, pooled(sites, 0), number)
    return model.requires_grad_(False)


@pytest.fixture(scope="module")
def stopped(sites: list[Daemon]) -> dict:
    return run_job(sites, rounds=20, patience=2, best="-loss", publish="ill")


def test_a_job_stops_early_and_publishes_its_best_round(sites: list[Daemon], stopped: dict) -> None:
    hub, _, old = sites
    job, out = stopped["id"], hub.folder / "stopped"
    assert (stopped["state"], stopped["round"], stopped["best"]["round"]) == ("finished", 6, 3)
    assert re.findall(r"ROUND (\d+)", hub.json("job", "logs", job)["log"]) == [*"123456"]
    told = hub.cli("job", "show", job).stdout
    assert "stopped early after round 6 of 20" in told
    assert f"published as ill:{job} (round 3)" in told
    assert stopped["final"]["checked_by"] == 2
    found = hub.json("job", "result", job, "--out", str(out), "--tensorboard", str(out / "runs"))
    assert [*Path(found["tensorboard"]).glob("*tfevents*")]
    inputs, _ = pooled(sites, 1)
    session = onnxruntime.InferenceSession(out / "model.onnx")
    (logits,) = session.run(None, {session.get_inputs()[0].name: inputs.numpy()})
    assert logits == pytest.approx(reference(sites, 1, 2, 3)(inputs).numpy(), abs=1e-5)
    last = load_file(out / "final.safetensors")["weight"]
    assert torch.allclose(last, reference(sites, *range(1, 7)).weight, atol=1e-5)
    # The site of 0.1 has voted and has not trained.
    assert "old" in stopped["committee"]
    assert {update["name"] for row in stopped["rounds_done"] for update in row["counted"]} == {"hub", "north"}
    wait_for(lambda: has_finished(old.get(f"/1/jobs/{job}")), 60, "0.1 knows", sites)


def test_a_job_goes_on_from_the_result_of_another(sites: list[Daemon], stopped: dict) -> None:
    shown = run_job(sites, start=stopped["id"], rounds=1)
    assert (shown["state"], shown["start"]) == ("finished", stopped["id"]), shown["reason"]
    inputs, targets = pooled(sites, 1)
    wanted = torch.nn.functional.cross_entropy(reference(sites, 1, 2, 3, 1)(inputs), targets)
    assert shown["final"]["loss"] == pytest.approx(float(wanted), abs=1e-5)


def test_each_input_keeps_its_weights_when_a_start_had_another_order(sites: list[Daemon], stopped: dict) -> None:
    swapped = CODE.replace('table["a"], table["b"]', 'table["b"], table["a"]')
    shown = run_job(sites, swapped, start=stopped["id"], evaluate_only=True)
    assert shown["final"]["loss"] == pytest.approx(stopped["best"]["loss"], abs=1e-5)


def test_a_model_that_is_worse_than_in_the_job_of_its_start_is_held_back(sites: list[Daemon], stopped: dict) -> None:
    hub = sites[0]
    negated = CODE.replace("return torch.stack", "return -torch.stack")
    shown = run_job(sites, negated, start=stopped["id"], rounds=1, publish="ill")
    assert (shown["state"], shown["published"], shown["is_held_back"]) == ("failed", None, True)
    told = hub.cli("job", "show", shown["id"]).stdout
    assert "check of start: FAILED: accuracy is 0." in told
    assert "check of export: passed" in told
    hub.cli("job", "result", shown["id"], "--out", str(hub.folder / "held"))
    copy = shutil.copy(hub.folder / "held/model.onnx", hub.folder / "renamed.onnx")
    hub.cli("model", "push", str(copy), "--name", "anyway")
    assert [row["residency"] for row in hub.json("model", "list")["models"] if row["name"] == "anyway"] == [["DE"]]


def test_a_job_only_evaluates(sites: list[Daemon], stopped: dict) -> None:
    hub = sites[0]
    shown = run_job(sites, start=f"{stopped['id']}:final", evaluate_only=True, rounds=20)
    inputs, targets = pooled(sites, 1)
    chances = reference(sites, *range(1, 7))(inputs).softmax(1).numpy()
    assert (shown["state"], shown["round"], shown["final"]["held_out"]) == ("finished", 1, len(targets))
    assert shown["final"]["loss"] == pytest.approx(log_loss(targets, chances), abs=1e-5)
    assert shown["final"]["accuracy"] == pytest.approx(accuracy_score(targets, chances.argmax(1)))
    assert {site["name"] for site in shown["final_sites"]} == {"hub", "north"}
    assert "ROUND" not in hub.json("job", "logs", shown["id"])["log"]
    assert f"only evaluates: {stopped['id']}" in hub.cli("job", "show", shown["id"]).stdout
    hub.cli("job", "audit", shown["id"])
    found = hub.json("job", "result", shown["id"], "--out", str(hub.folder / "evaluation"))
    assert "metrics.csv" in found["files"]
    assert not [name for name in found["files"] if name.endswith((".onnx", ".safetensors"))]


def test_a_start_or_base_that_does_not_fit_or_would_travel_too_far_is_refused(
    sites: list[Daemon], stopped: dict
) -> None:
    hub, job = sites[0], stopped["id"]

    def refusal(source: str = CODE, **keys: object) -> str:
        done = hub.cli("job", "submit", job_file(hub, source, **keys), ok=False)
        assert done.returncode
        return done.stderr

    wider = CODE.replace("Linear(2, 2)", "Linear(2, 3)")
    assert "weight has [2, 2] instead of [3, 2]" in refusal(wider, start=job)
    recipe = {"code": None, "recipe": "mnist-2nn"}
    assert "may be in DE only" in refusal(start=job, residency=["DE", "FR"], **recipe)
    hub.cli("job", "result", job, "--out", str(hub.folder / "stopped"))
    assert "may be in DE only" in refusal(start="stopped/best.safetensors", residency=[], **recipe)
    # Under another name and without its job.json, the file still has the label.
    shutil.copy(hub.folder / "stopped/best.safetensors", hub.folder / "body.safetensors")
    built_on = {"base": "body.safetensors", "share": ["bias"]}
    assert "may be in DE only" in refusal(residency=["DE", "FR"], **built_on)
    hub.cli("job", "cancel", hub.json("job", "submit", job_file(hub, **built_on))["id"])
    assert "old runs an older Atoll" in refusal(patience=1, **recipe)
    assert "no job 'ill-0'" in refusal(start="ill-0")


def test_the_sites_refuse_a_start_that_only_they_can_check(sites: list[Daemon]) -> None:
    save_file({"weight": torch.zeros(2, 2)}, sites[0].folder / "part.safetensors")
    shown = run_job(sites, CODE.replace("def model():", "def model(table):"), start="part.safetensors")
    assert shown["state"] == "failed"
    assert "start does not have the names and shapes of the model" in shown["reason"]


def test_job_try_stops_starts_and_evaluates_as_a_cluster_does(sites: list[Daemon], stopped: dict) -> None:
    hub = sites[0]
    given = ("--data", str(hub.folder / "rows.csv"), "--sites", "1", "--holdout", "0.2")
    file = job_file(hub, rounds=20, patience=2, best="-loss")
    # The one trainer that imports PyTorch and its exporter itself, as users' trainers do.
    done = hub.cli("job", "try", file, *given, "--out", str(hub.folder / "tried"), "--json", is_fresh=True)
    tried = json.loads(done.stdout)
    assert (len(tried["rounds"]), tried["best"]) == (6, 3)
    inputs, targets = pooled(sites[:1], 1)
    session = onnxruntime.InferenceSession(hub.folder / "tried/model.onnx")
    (logits,) = session.run(None, {session.get_inputs()[0].name: inputs.numpy()})
    assert logits == pytest.approx(reference(sites[:1], 1, 2, 3)(inputs).numpy(), abs=1e-5)
    file = job_file(hub, start=stopped["id"], evaluate_only=True)
    (only,) = hub.json("job", "try", file, *given)["rounds"]
    chances = reference(sites, 1, 2, 3)(inputs).softmax(1).numpy()
    assert only["metrics"]["loss"] == pytest.approx(log_loss(targets, chances), abs=1e-5)


def test_each_class_keeps_its_weights_when_a_start_had_another_order(sites: list[Daemon]) -> None:
    hub = sites[0]
    first = run_job(sites, rounds=1, patience=1, **{"classes.ill": ["0", "1"]})
    swapped = {"classes.ill": ["1", "0"]}
    second = run_job(sites, rounds=1, start=first["id"], **swapped)
    assert second["state"] == "finished", second["reason"]
    hub.cli("job", "result", second["id"], "--out", str(hub.folder / "swapped"))
    wanted = reference(sites, 1, 2)
    weight = load_file(hub.folder / "swapped/final.safetensors")["weight"]
    assert weight.numpy() == pytest.approx(wanted.weight.flip(0).numpy(), abs=1e-5)

    file = job_file(hub, start="swapped/final.safetensors", evaluate_only=True, **{"classes.ill": ["0", "1"]})
    given = ("--data", str(hub.folder / "rows.csv"), "--sites", "1", "--holdout", "0.2")
    (only,) = hub.json("job", "try", file, *given)["rounds"]
    inputs, targets = pooled(sites[:1], 1)
    assert only["metrics"]["loss"] == pytest.approx(log_loss(targets, wanted(inputs).softmax(1).numpy()), abs=1e-5)


def test_a_submission_says_if_a_pushed_version_will_go_on_serving(sites: list[Daemon]) -> None:
    hub = sites[0]

    def warnings() -> str:
        file = job_file(hub, code=None, recipe="mnist-2nn", dataset="none", publish="pushed")
        return hub.cli("job", "submit", file).stderr

    assert "rollout" not in warnings()
    hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "pushed", "--no-check", "--no-wait")
    assert "applications will still get pushed:1" in warnings()
    (hub.folder / "fleet.toml").write_text('[deployment.pushed]\nversion = "1"\n[deployment.pushed.rollout]\n')
    hub.cli("apply", str(hub.folder / "fleet.toml"), "--yes")
    assert "rollout" not in warnings()


def test_a_recipe_starts_from_its_earlier_result() -> None:
    with that_met({"one": "DE", "two": "DE"}, digits(300)) as both:
        recipe = {"code": None, "recipe": "mnist-2nn", "dataset": "digits"}
        first = run_job(both, rounds=2, patience=1, **recipe)
        again = run_job(both, start=first["id"], evaluate_only=True, **recipe)
        assert again["final"]["metrics"] == pytest.approx(first["best"]["metrics"])
        other = run_job(both, start=first["id"], **recipe | {"recipe": "mnist-cnn"})
        assert "start does not have the names and shapes" in other["reason"]


def test_a_job_is_not_extended_while_an_older_site_could_end_it_early(sites: list[Daemon]) -> None:
    plain = {"privacy.secure_sum": False}  # the older site could not read a protected job
    job = sites[0].json("job", "submit", job_file(sites[0], dataset="nowhere", rounds=2, **plain))["id"]
    refused = sites[0].cli("job", "extend", job, "--rounds", "4", ok=False)
    assert (refused.returncode, "runs at old" in refused.stderr) == (1, True)
    sites[0].cli("job", "cancel", job)
