"""The Helm chart and the image that trains, in a real Kubernetes, with a site outside.

Only ``make prove`` runs this: it fetches Kubernetes and builds the image.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from daemon_cluster import ROOT, Daemon, found, running, scratch, token_for, wait_for
from kubernetes_cluster import NODES, OUTSIDE, Cluster, kubernetes, run
from namespaces import tool

from agent import __version__

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

CHART = ROOT / "packaging/kubernetes/chart"
IMAGE = f"images.test/atoll:{__version__}-train"
BUILD = """
mount --bind "$1/build" build; mount --bind "$1/dist" dist
"$0" packaging/debian_package.py --quick --no-gpu --architecture amd64
"$0" packaging/container_image.py train
"""
SETTINGS = """
[datasets.points]
path = "/data/points/points.csv"
code = "signers"
privacy.secure_sum = false
"""
RANKS = {"labelSelector": {"matchLabels": {"app.kubernetes.io/component": "rank"}}}
APART = RANKS | {"maxSkew": 1, "topologyKey": "kubernetes.io/hostname", "whenUnsatisfiable": "DoNotSchedule"}
SMALL = {"requests": {"cpu": "10m"}}
VALUES = {
    "image": IMAGE,
    "settings": SETTINGS,
    "plainHttp": True,
    "dataClaims": ["points"],
    "resources": SMALL,
    "meshServiceType": "ClusterIP",
    "launcher": {"enabled": True, "claim": "shared", "resources": SMALL, "pod": {"topologySpreadConstraints": [APART]}},
}
CODE = """
import os, time, torch
from torch import distributed, nn

def model():
    return nn.Linear(1, 1, bias=False)

def load(table):
    return table["x"], table["y"]

def train(model, data):
    rank = int(os.environ.get("RANK", 0))
    if "WORLD_SIZE" in os.environ:
        if not distributed.is_initialized():
            distributed.init_process_group()
        model = nn.parallel.DistributedDataParallel(model)
    print(f"rank {rank} at {os.uname().nodename}", flush=True)
    time.sleep(PAUSE)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    inputs = data[0][:, None]
    for _ in range(100):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), inputs * (1 + 2 * rank)).backward()  # y = x at rank 0, y = 3 x at rank 1
        optimizer.step()

def evaluate(model, data):
    return {"weight": model.weight.item()}
"""
QUESTION = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]})


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Built by the manual's commands, in folders of its own: other tests build packages meanwhile."""
    folder = tmp_path_factory.mktemp("image")
    try:
        for name in ("build", "dist"):
            (folder / name).mkdir()
            (ROOT / name).mkdir(exist_ok=True)
        run(tool("unshare"), "--mount", "sh", "-euc", BUILD, sys.executable, folder, cwd=ROOT)
        yield folder / f"dist/atoll_{__version__}-train_oci.tar"
    finally:
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def cluster(image: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with kubernetes(tmp_path_factory.mktemp("kubernetes"), {IMAGE: image}) as made:
        made.type("kubectl", "create", "namespace", "atoll")
        made.type("kubectl", "label", "namespace", "atoll", "pod-security.kubernetes.io/enforce=restricted")
        yield made


@pytest.fixture(scope="module")
def hub(cluster: Cluster) -> Iterator[Daemon]:
    """The site outside, which the chart's site ``rack`` has joined."""
    with scratch() as folder:
        site = found(folder, "hub", host=OUTSIDE, within=cluster.machines["outside"].within)
        with running(site):
            site.start().wait_ready()
            cluster.add_volume("state", "ReadWriteOnce", claim="state-rack-0")
            cluster.add_volume("shared", "ReadWriteMany")
            (cluster.add_volume("points", "ReadOnlyMany") / "points.csv").write_text("x,y\n" + "1,2\n" * 20)
            install(cluster, "rack", token_for(site, "rack"), VALUES)
            wait_until_ready(cluster, site, "rack")
            yield site


def install(cluster: Cluster, name: str, token: str, values: dict[str, Any]) -> None:
    cluster.type("kubectl", "create", "secret", "generic", f"{name}-join", "--from-file=token=/dev/stdin", text=token)
    cluster.type("helm", "install", name, CHART, f"--set=joinSecret={name}-join", "--values=-", text=json.dumps(values))


def wait_until_ready(cluster: Cluster, hub: Daemon, name: str) -> None:
    try:
        wait_for(lambda: cluster.type("kubectl", "wait", "--for=condition=Ready", f"pod/{name}-0"), 120, "it is ready")
    except AssertionError as error:
        raise AssertionError(cluster.type("kubectl", "describe", "pod", f"{name}-0")) from error
    wait_for(lambda: name in hub.alive(), 60, f"the hub sees {name}", [hub])


def atoll(cluster: Cluster, *words: str, name: str = "rack") -> str:
    return cluster.type("kubectl", "exec", f"{name}-0", "--", "atoll", *words)


def ask(cluster: Cluster, *headers: str) -> str:
    """Call a model through the Service, from a node; return the answer and its status."""
    address = cluster.get("service", "rack")["spec"]["clusterIP"]
    options = [word for header in ("Host: rack.atoll.svc:8000", *headers) for word in ("--header", header)]
    url = f"http://{address}:8000/v2/models/double/infer"
    return cluster.machines["n2"].run(
        "curl", "-sSm30", "--noproxy", "*", "-w%{http_code}", "-d", QUESTION, *options, url
    )


def submit(hub: Daemon, name: str, processes: int, pause_s: int = 0) -> str:
    (hub.folder / "line.py").write_text(CODE.replace("PAUSE", f"{pause_s} * (rank == 1)"))
    keys = (
        f'name = "{name}"\ncode = "line.py"\ndataset = "points"\nrounds = 2\nsites_min = 1\nprocesses = {processes}\n'
    )
    (hub.folder / "job.toml").write_text(keys)
    return str(hub.json("job", "submit", str(hub.folder / "job.toml"))["id"])


def weight(cluster: Cluster, job: str) -> float:
    """Wait for the job's end, and return the weight that it has learnt."""

    def ended() -> dict[str, Any]:
        shown = json.loads(atoll(cluster, "job", "show", job, "--json"))
        return shown if shown["state"] in {"finished", "failed"} else {}

    shown = wait_for(ended, 240, "the job ends")
    assert shown["state"] == "finished", shown
    told = rf"job {job} ended after 2 rounds, weight ([\d.]+)"
    return float(wait_for(lambda: re.search(told, cluster.type("kubectl", "logs", "rack-0")), 30, "it is logged")[1])


def ranks(cluster: Cluster) -> list[dict[str, Any]]:
    return cluster.get("pods", "--selector=app.kubernetes.io/component=rank")


def wait_until_nothing_is_left(cluster: Cluster) -> None:
    wait_for(lambda: not cluster.get("jobs") and not ranks(cluster), 90, "no Job or pod is left")


def start_long_round(cluster: Cluster, hub: Daemon, name: str) -> str:
    job = submit(hub, name, 2, pause_s=1000)
    wait_for(lambda: [rank["status"]["phase"] for rank in ranks(cluster)] == ["Running"] * 2, 120, "both ranks run")
    assert {rank["spec"]["nodeName"] for rank in ranks(cluster)} == set(NODES)
    return job


def test_the_site_serves_through_its_service_and_stays_the_same_in_a_new_pod(cluster: Cluster, hub: Daemon) -> None:
    hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name=double", "--version=1", "--sites=rack")
    token = json.loads(atoll(cluster, "app", "token", "create", "shop", "--scope=infer:double", "--json"))["token"]
    bearer = f"Authorization: Bearer {token}"
    wait_for(lambda: "[2.0,4.0]" in ask(cluster, bearer), 60, "the model answers")
    assert ask(cluster).endswith("401")
    assert re.search(r"landlock \d+, seccomp", atoll(cluster, "status"))
    before = json.loads(atoll(cluster, "status", "--json"))["site"]

    cluster.type("kubectl", "delete", "secret", "rack-join")
    run("chmod", "-R", "g+rw", cluster.folder / "volumes/state")  # as some storage drivers do at every mount
    cluster.type("kubectl", "delete", "pod", "rack-0")
    wait_until_ready(cluster, hub, "rack")
    assert json.loads(atoll(cluster, "status", "--json"))["site"] == before
    wait_for(lambda: "[2.0,4.0]" in ask(cluster, bearer), 60, "the model answers again")
    url = f"http://{OUTSIDE}:8000/v2/models/double/infer"
    forwarded = ("curl", "-sm30", "--noproxy", "*", "-d", QUESTION, url)
    wait_for(lambda: "[2.0,4.0]" in cluster.machines["outside"].run(*forwarded), 60, "the hub forwards to the pod")


def test_one_process_trains_and_leaves_the_data_as_it_is(cluster: Cluster, hub: Daemon) -> None:
    assert weight(cluster, submit(hub, "alone", 1)) == pytest.approx(1.0, abs=0.01)
    assert (cluster.folder / "volumes/points/points.csv").stat().st_gid == os.getgid(), "the data stays its owner's"


def test_two_ranks_train_through_an_indexed_job(cluster: Cluster, hub: Daemon) -> None:
    job = submit(hub, "together", 2)
    assert weight(cluster, job) == pytest.approx(2.0, abs=0.01)
    assert "rank 1 at rack-round-" in atoll(cluster, "job", "logs", job)
    wait_until_nothing_is_left(cluster)


def test_nothing_is_left_after_a_cancellation(cluster: Cluster, hub: Daemon) -> None:
    hub.cli("job", "cancel", start_long_round(cluster, hub, "cancelled"))
    wait_until_nothing_is_left(cluster)
    wait_for(
        lambda: not [path for path in (cluster.folder / "volumes/shared").rglob("*") if path.is_file()], 30, "no file"
    )


def test_the_launcher_names_a_rank_that_fails(cluster: Cluster, hub: Daemon) -> None:
    launcher = ("/opt/atoll/bin/python", "/usr/share/atoll/kubernetes_launcher.py", "/etc/atoll/job.json", "2")
    program = ("/bin/sh", "-c", '[ "$JOB_COMPLETION_INDEX" = 0 ] && exec busybox sleep 1000; exit 7')
    with pytest.raises(AssertionError, match=r"rack-round-\w+-1-\w+ failed with exit code 7"):
        cluster.type("kubectl", "exec", "rack-0", "--", *launcher, *program)
    assert "rack" in hub.alive()
    wait_until_nothing_is_left(cluster)


def test_a_site_joins_with_an_enrolment_key_and_has_no_rights_without_a_launcher(cluster: Cluster, hub: Daemon) -> None:
    place = ("--names=pod-*", "--region=south", "--tier=edge", "--jurisdiction=DE", "--limit=1", "--ttl=1d")
    key = hub.json("enrol", "key", "create", "pods", *place)["key"]
    cluster.add_volume("second", "ReadWriteOnce", claim="state-pod-2-0")
    install(cluster, "pod-2", key, {"image": IMAGE, "resources": SMALL, "plainHttp": True})
    (machine,) = wait_for(lambda: hub.json("enrol", "list")["machines"], 120, "the pod asks")
    hub.cli("enrol", "accept", machine["machine"], "--name=pod-2")
    wait_until_ready(cluster, hub, "pod-2")
    assert [binding["metadata"]["name"] for binding in cluster.get("rolebindings")] == ["rack"]
    assert "serviceaccount" not in json.dumps(cluster.get("pod", "pod-2-0")["spec"]["containers"])
    cluster.type("helm", "uninstall", "pod-2")
