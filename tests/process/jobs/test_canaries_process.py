"""No text, date or number of a site's rows, and no name of its files, leaves it.

``canary_cluster`` says how that is watched, and ``canary_ward`` adds streams and samples.

``make prove`` adds more kinds of jobs and rollouts, and shows that the same search finds the leaks of an earlier
release.
"""

import struct

import pytest
from canary_cluster import WEIGHTS, Watched, canaries, watched
from canary_ward import forget_and_move, places_with_figures, treat_patients, ward, warnings_of
from daemon_cluster import scratch, start_together, wait_for
from mesh_network import NEEDS_NAMESPACES

from tests.effort import PROVES

pytestmark = [pytest.mark.process, pytest.mark.timeout(1800), *NEEDS_NAMESPACES]

LEAKING = "e815cd27"
LEAKING_STREAMS = "1e451c5b"
"""The last commit without origins."""
SECURE = "[privacy]\nsecure_sum = true"
CODE = """
import torch
from torch import nn

def model():
    return nn.Linear(1, 2)

def load(table):
    return table["age"][:, None], table["ill"].long()

def example():
    return torch.zeros(1, 1)
"""
SIZED = """
import torch
from torch import nn

class Model(nn.Module):
    def __init__(self, table):
        super().__init__()
        self.linear = nn.Linear(len(table) - 5, 2)
        SCALE

    def forward(self, inputs):
        return self.linear(inputs * self.scale)

def load(table):
    return table["age"][:, None], table["ill"].long()
"""
PRINTING = """
def train(model, data):
    print(data)
    raise ValueError(data)

def evaluate(model, data):
    return {}

def load(table):
    return table["name"], table["weight"].tolist()
"""
PICTURES = """
from torch import nn

def model(table):
    return nn.Sequential(nn.Flatten(), nn.Linear(table["image"][0].numel(), 2))

def load(table):
    return table["image"], table["label"]
"""
RAISING = "def answer(name: str) -> int:\n    print(name)\n    raise ValueError(name)"


def usual_work(cluster: Watched) -> None:
    """Jobs and statistics that fail on the canaries, or would take them along."""
    scaled = SIZED.replace("SCALE", 'self.scale = 0.01; self.register_buffer("top", table["weight"].max())')
    cluster.submit("classes", CODE, f'classes = {{ name = ["nobody"] }}\n{SECURE}', dataset="secure")
    cluster.submit("scaled", scaled, SECURE, dataset="secure")
    cluster.submit("plain", CODE + PRINTING, dataset="open")
    cluster.submit("bare", CODE, '[privacy]\nepsilon = 9.0\nunit = "site"', dataset="bare")
    for dataset in ("bare", "broken"):
        cluster.ask(cluster.sites[0], "dataset", "describe", dataset, "--json")


def more_work(cluster: Watched) -> None:
    """Exports, a floor without secure sums, noise, folders, a crash and a rollout."""
    constant = SIZED.replace("SCALE", 'self.scale = float(table["weight"].max())')
    constant = constant.replace("inputs * self.scale", "(inputs * self.scale).tanh()")
    classes = 'classes = { ill = ["0", "1"] }\n'
    cluster.submit(
        "sized",
        SIZED.replace("SCALE", "self.scale = 0.1"),
        classes + SECURE,
        dataset="secure",
        publish="sized",
        publish_if_worse=True,
    )
    cluster.submit("constant", constant, dataset="few", publish="constant")
    cluster.submit(
        "misfit",
        CODE.replace('"age"', '"dose"'),
        'types = { name = "float32" }\n[privacy]\nepsilon = 9.0',
        dataset="noisy",
    )
    cluster.submit("unclear", CODE.replace('"age"', '"dose"'), dataset="open")
    cluster.submit(
        "metric",
        f'{CODE}\ndef load(table):\n    global NAME\n    NAME = table["name"][0]\n    return table["age"][:, None], '
        f'table["ill"].long()\ndef evaluate(model, data):\n    return {{NAME: 1.0}}',
        dataset="open",
    )
    cluster.submit(
        "crash",
        "import os\n" + CODE + PRINTING.replace("raise ValueError(data)", "print(data[0][0], flush=True); os._exit(3)"),
        dataset="open",
    )
    cluster.submit("labels", PICTURES, f'classes = {{ label = ["well"] }}\n{SECURE}', dataset="pictures")
    cluster.submit(
        "pictures",
        PICTURES,
        f'classes = {{ label = ["well", "*"] }}\n{SECURE}',
        dataset="pictures",
        publish="pictures",
        publish_if_worse=True,
    )
    site = cluster.sites[0]
    for words in (("secure",), ("pictures",), ("noisy", "--epsilon", "1", "--columns", "name")):
        cluster.ask(site, "dataset", "describe", *words, "--json")
    (site.folder / "raising.py").write_text(RAISING)
    (terms := site.folder / "rollout.toml").write_text(
        '[deployment.raising]\nversion = "1"\nsites = ["north"]\n'
        '[deployment.raising.rollout]\naccuracy_min = 0.9\nholdout = "secure"\ntarget = "ill"\ninputs = ["name"]\n'
    )
    site.cli(
        "model", "push", str(site.folder / "raising.py"), "--name", "raising", "--version", "1", "--sites", "north"
    )
    site.cli("apply", str(terms))
    site.cli("model", "unload", "raising")
    cluster.ask(site, "model", "load", "raising:1")
    wait_for(
        lambda: "responds to the rows with errors" in site.model("raising", "1")["reason"],
        300,
        "the gate refuses it",
        cluster.sites,
    )


def search(cluster: Watched) -> dict[str, dict]:
    """Do the work, and gather all that leaves; return each job as it has ended."""
    usual_work(cluster)
    if PROVES:
        more_work(cluster)
    outcomes = {name: cluster.outcome(name) for name in cluster.jobs}
    for name in ("scaled", "sized", "constant", "pictures") if PROVES else ():
        cluster.fetch_result(name)
    cluster.look_around()
    if PROVES:
        cluster.pack_bundle(cluster.sites[1])
    return outcomes


def test_no_canary_leaves_its_site() -> None:
    with scratch() as folder, watched(folder) as cluster:
        outcomes = search(cluster)
        for site in cluster.sites:  # its operator still learns what is wrong
            assert canaries(site.name).search(site.cli("job", "logs", cluster.jobs["classes"]).stdout.encode())
        traffic = cluster.decrypt()
    assert cluster.leaks() == {}
    assert b"number 3" in traffic, "the reports of columns were read"
    assert b"ValueError at plain.py" in traffic, "and so were the errors"
    finished = {name for name, outcome in outcomes.items() if outcome["state"] == "finished"}
    assert finished == {"bare", *(("sized", "misfit", "pictures") if PROVES else ())}, {
        name: outcome["reason"] for name, outcome in outcomes.items()
    }


@pytest.mark.prove
def test_the_search_finds_the_leaks_of_an_earlier_release() -> None:
    with scratch() as folder, watched(folder, LEAKING) as cluster:
        search(cluster)
        cluster.decrypt()
    leaks = cluster.leaks()
    print({place: (len(found), sorted(found)[:3]) for place, found in leaks.items()})  # noqa: T201 - shown with -s
    assert {
        "the traffic",
        "the web UI",
        "the support bundle",
        "the result's final.safetensors",
        "the result's model.onnx",
    } <= {*leaks}
    assert all(f"atoll logs {name}" in leaks for name in WEIGHTS)


def test_the_metrics_of_a_job_stay_within_its_residency() -> None:
    with scratch() as folder, watched(folder, hub_in="US") as cluster:
        hub, site, neighbour = cluster.sites
        cluster.submit("bound", CODE, dataset="open", residency=["DE"], sites_min=2)
        abroad, job = cluster.outcome("bound"), cluster.jobs["bound"]
        assert (abroad["state"], abroad["final"]["loss"], abroad["final"]["held_out"]) == ("finished", None, None)
        loss = wait_for(lambda: site.get(f"/1/jobs/{job}")["final"]["loss"], 60, "the result", [site])
        assert "at a site in DE" in cluster.ask(hub, "job", "show", job)
        assert "at a site in DE" in cluster.ask(hub, "job", "watch", job)
        subjects, forms = [{"job": job, "id": job}], (str(loss).encode(), b"loss %.4g" % loss, struct.pack(">d", loss))

        def places(got):
            return {place for place, content, _ in got if any(form in content for form in forms)}

        assert "the question status" in places(cluster.answers(site, subjects, neighbour))
        cluster.got += cluster.answers(site, subjects) + cluster.pages(hub, subjects)
        hub.clean_up()
        cluster.got += [(path.name, path.read_bytes(), "") for path in hub.state_dir.rglob("*") if path.is_file()]
        assert places(cluster.got) == set()


def search_ward(commit: str = "") -> tuple[dict, set[str], dict]:
    """Return the canaries that have left the ward, where its figures were seen abroad, and what it has not erased."""
    subjects = [
        {"site": "south", "name": "south", "history": "visits", "stream": "falls", "source": "bed"},
        {"name": "shade", "model": "shade", "history": "frames"},
        {"name": "risk", "model": "risk", "jurisdiction": "US"},
        {"name": "visits@south"},
    ]
    with scratch() as folder, ward(folder, commit) as (cluster, server):
        hub, site, neighbour = cluster.sites
        treat_patients(cluster, server)
        warnings = warnings_of(site)
        assert "CanarysouthDamaged" in site.cli("logs").stdout, "its operator still learns which file is damaged"
        # First within the residency, so that every cache holds what the hub must not get.
        at_home = cluster.answers(site, subjects, neighbour) + cluster.pages(neighbour, subjects)
        at_home += cluster.pages(site, subjects, is_viewer=True)
        told = {f"the question {name}" for name in ("streams", "learning", "history", "model-requests", "report")}
        told |= set() if commit else {"the question counts", "the question latest-events"}
        assert told <= places_with_figures(at_home, warnings)
        cluster.got += cluster.answers(site, subjects) + cluster.answers(neighbour, subjects)
        for _ in range(2):  # some views only begin to ask the sites when they are read
            cluster.got += cluster.pages(hub, subjects)
        for words in (("stream", "list", "--fleet"), ("learning", "status", "--fleet"), ("doctor", "south")):
            assert ("withheld" in cluster.ask(hub, *words)) == (not commit)
        cluster.pack_bundle(site)
        figures = places_with_figures(cluster.got, warnings)
        cluster.got += at_home
        cluster.decrypt()  # a site that has moved starts anew, and no longer writes down its TLS secrets
        start_together(*cluster.sites)
        left = forget_and_move(cluster)
        assert commit or not site.admin.post("/1/sites/-/counts")["rows"], "the move has deleted the totals"
    return cluster.leaks(), figures, left


def test_nothing_of_streams_and_samples_leaves_its_residency() -> None:
    assert search_ward() == ({}, set(), {"erasure": [], "move": []})


@pytest.mark.prove
def test_the_search_finds_the_leaks_of_streams_and_samples_in_an_earlier_version() -> None:
    leaks, figures, left = search_ward(LEAKING_STREAMS)
    print(leaks, figures, left)  # noqa: T201 - shown with -s
    assert {"the traffic", "the question log", "the support bundle"} <= {*leaks}
    assert {"the question streams", "the question learning", "the question history", "the web UI", "alerts"} <= figures
    assert all(left.values())
