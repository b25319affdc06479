"""A job's metrics on real sites: they are those of all held-out rows, and of the file that is published."""

import csv
import json
import re
from collections.abc import Iterator

import numpy as np
import pytest
from daemon_cluster import Daemon, make_founder, make_member, running, scratch, start_together, wait_for
from sklearn.metrics import recall_score, roc_auc_score

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

SITES = {"hub": (500, 0.6, 3.0), "n1": (1500, 0.05, 0.7), "n2": (300, 0.3, 1.5)}
"""Rows, the share of cases, and how far the marker of a case is from that of others."""
CODE = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(1, 4), nn.Linear(4, 2))

def load(table):
    return table["marker"][:, None], table["ill"].long()

def evaluate(model, data):
    logits = model(data[0])
    print("HELD", [data[1].tolist(), (logits[:, 1] - logits[:, 0]).tolist()])
    return {"logits": logits, "targets": data[1], "rows": len(logits)}
"""


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    random = np.random.default_rng(0)
    with scratch() as folder:
        every = [Daemon(folder, name) for name in SITES]
        make_founder(every[0])
        for site in every[1:]:
            make_member(every[0], site, region="north")
        for site, (rows, share, shift) in zip(every, SITES.values(), strict=True):
            ill, path = random.random(rows) < share, site.folder / "rows.csv"
            table = np.stack([random.normal(size=rows) + shift * ill, ill], 1)
            np.savetxt(path, table, "%.4f", ",", header="marker,ill", comments="")
            site.configure(f'[datasets.data]\npath = "{path}"\ncode = "signers"\nholdout = 0.2')
        with running(*every):
            start_together(*every)
            yield every


def submit(hub: Daemon, **keys: object) -> str:
    keys = {"name": "ill", "code": "ill.py", "dataset": "data", "rounds": 2, **keys}
    (hub.folder / "ill.py").write_text(CODE)
    lines = (f"{key} = {json.dumps(value)}" for key, value in keys.items())
    (hub.folder / "ill.toml").write_text("\n".join(lines))
    return hub.json("job", "submit", str(hub.folder / "ill.toml"))["id"]


def ended(sites: list[Daemon], job: str) -> dict:
    def shown() -> dict:
        found = sites[0].get(f"/1/jobs/{job}")
        is_over = found["state"] in ("finished", "failed")
        return found if is_over and len(found["rounds_done"]) == found["round"] else {}

    return wait_for(shown, 300, "the job ends", sites)


def test_metrics_are_those_of_all_rows_also_across_a_region(sites: list[Daemon]) -> None:
    hub = sites[0]
    job = submit(hub, regions=["north"], best="auc", publish="ill", learning_rate=0.2)
    shown = ended(sites, job)
    assert (shown["published"], shown["final"]["checked_by"]) == (f"ill:{job}", 3), shown["reason"]
    logs = [site.json("job", "logs", job)["log"] for site in sites]
    held = [[json.loads(line) for line in re.findall(r"HELD (.*)", log)] for log in logs]
    # Each site has evaluated the initial parameters, those of two rounds, and the file.
    for call, row in ((1, shown["rounds_done"][0]), (2, shown["final"]), (3, shown["final"])):
        ill, odds = np.concatenate([record[call] for record in held], axis=1)
        assert row["metrics"]["auc"] == pytest.approx(roc_auc_score(ill, odds), abs=1e-3)
        assert row["metrics"]["recall"] == pytest.approx(recall_score(ill, odds > 0))
    assert shown["best"]["metrics"]["auc"] == max(round_["metrics"]["auc"] for round_ in shown["rounds_done"])
    assert shown["mean_over_sites"] == ["rows"]
    assert re.search(r"rows [\d.]+ \(mean over sites\)", hub.cli("job", "show", job).stdout)
    hub.cli("job", "result", job, "--out", str(hub.folder / "pooled"))
    last = list(csv.DictReader((hub.folder / "pooled/metrics.csv").read_text().splitlines()))[-1]
    assert (float(last["auc"]), last["note"]) == (shown["final"]["metrics"]["auc"], "mean over sites: rows")
    assert "rows" in last


def test_a_model_without_its_personal_layer_is_not_handed_out(sites: list[Daemon]) -> None:
    hub = sites[0]
    job = submit(hub, share=["0.*"], rounds=1, sites_min=3, publish="personal", learning_rate=0.2)
    shown = ended(sites, job)
    assert (shown["state"], shown["published"]) == ("failed", None)
    told = hub.cli("job", "show", job).stdout
    assert re.search(r"at 3 of 3 sites, the exported model gives \w+ [\d.]+ instead of", told)
    assert "add them to share" in told
    done = hub.cli("job", "result", job, "--out", str(hub.folder / "personal"), ok=False)
    assert "no model.onnx: " in done.stderr
    assert (hub.folder / "personal/final.safetensors").exists()


def test_the_shared_part_of_a_personal_model_is_fetched_without_an_error(sites: list[Daemon]) -> None:
    hub = sites[0]
    job = submit(hub, share=["0.*"], rounds=1, learning_rate=0.2)
    assert ended(sites, job)["state"] == "finished"
    found = hub.json("job", "result", job, "--out", str(hub.folder / "shared"))
    assert {"final.safetensors", "metrics.csv"} <= set(found["files"])
    assert (found["missing"], list(found["left_out"])) == ({}, ["model.onnx"])


@pytest.mark.parametrize("keys", [{}, {"sites_per_round": 3}], ids=["all", "sampled"])
def test_every_site_names_the_one_that_was_stopped(sites: list[Daemon], keys: dict[str, int]) -> None:
    *left, stopped = sites
    if stopped.name in left[0].alive():
        stopped.stop()
    job = submit(left[0], sites_min=3, **keys)

    def is_named() -> bool:
        shown = (site.cli("job", "show", job, ok=False).stdout for site in left)
        return all("OFFLINE: round 1 lacks n2" in line for line in shown)

    wait_for(is_named, 60, "both name it", left)
    left[0].cli("job", "cancel", job)
