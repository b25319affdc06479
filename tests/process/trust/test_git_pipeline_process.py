"""The manual's pipeline for a fleet in Git, run as a CI does: in a fresh clone, with one variable."""

import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import count
from pathlib import Path

import pytest
from daemon_cluster import CLI_S_MAX, that_met, wait_for
from laptop import DOUBLE, Laptop, invited, takes_logins
from onnx import TensorProto, helper
from serving_site import save_model

from tests.tidy.examples import examples

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

(SCRIPT,) = (
    block.text for block in examples() if block.page == "docs/publish/index.md" and block.text.startswith("#!/bin/sh")
)
PRICE = """name = "shop"

[deployment.shop-price]
version = "{}"
sites = ["north", "south"]

[deployment.shop-price.rollout]
waves = [50]
observe_s = 1
"""
STOCK = '\n[deployment.shop-stock]\nversion = "1"\nsites = ["south"]\n'
QUESTION = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1.0, 3.0]}]}


def git(folder, *words):
    author = ("-c", "user.name=Dana", "-c", "user.email=dana@example.org")
    subprocess.run(["git", *author, *words], cwd=folder, check=True, capture_output=True)


class Repository:
    """A developer's checkout, and the CI that runs its script."""

    def __init__(self, folder: Path, login: str):
        self.folder, self.login, self._runs = folder / "origin", login, count()
        self.folder.mkdir()
        git(self.folder, "init", "--initial-branch=main")
        (self.folder / "pipeline.sh").write_text(SCRIPT)

    def commit(self, fleet, models=()):
        (self.folder / "fleet.toml").write_text(fleet)
        for name, file in dict(models).items():
            (path := self.folder / f"models/{name}.onnx").parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(file.read_bytes())
        git(self.folder, "add", ".")
        git(self.folder, "commit", "--message=Change the fleet")

    def run(self, branch="main", *, ok=True, login=None):
        runner = self.folder.with_name(f"runner-{next(self._runs)}")
        checkout = runner / f"checkout-of-{runner.name}"
        git(self.folder, "clone", "--depth=1", f"--branch={branch}", self.folder.as_uri(), checkout)
        git(checkout, "checkout", "--detach")
        environment = {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
            "HOME": str(runner),
            "ATOLL_LOGIN": login or self.login,
        }
        done = subprocess.run(
            ["sh", "pipeline.sh", branch],
            cwd=checkout,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=CLI_S_MAX,
            check=False,
        )
        assert (done.returncode == 0) == ok, done.stdout
        return done.stdout


def negation(path, input_name):
    tensor = (TensorProto.FLOAT, ["n", 2])
    return save_model(path, [helper.make_node("Neg", [input_name], ["y"])], [(input_name, *tensor)], [("y", *tensor)])


@contextmanager
def asking(sites):
    """An application at each site keeps asking."""
    is_over = threading.Event()

    def ask():
        while not is_over.wait(0.02):
            for site in sites:
                with closing(HTTPConnection(site.http, timeout=60)) as connection:
                    connection.request("POST", "/v2/models/shop-price/infer", json.dumps(QUESTION))
                    connection.getresponse().read()

    with ThreadPoolExecutor(1) as pool:
        application = pool.submit(ask)
        try:
            yield
        finally:
            is_over.set()
        application.result()


def answers(sites):
    return [site.json("infer", "shop-price", "x=[[1,3]]")[0] for site in sites]


def catalog(site):
    return site.get("/1/documents")["documents"]


def check_mistakes_on_a_branch(repository):
    git(repository.folder, "switch", "--create", "mistake")
    repository.commit(PRICE.format(2).replace("sites", "sights"))
    assert "sights" in repository.run("mistake", ok=False)
    repository.commit(PRICE.format(2).replace("north", "nrth") + STOCK)
    shown = repository.run("mistake")
    assert "no site nrth is known" in shown
    assert "may not deploy shop-price at nrth" in shown
    assert "shop-stock:1, which is retired" in shown


def check_a_pause(repository, hub):
    repository.commit(PRICE.format(1).replace("observe_s = 1", "observe_s = 3600"))
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repository.run)
        wait_for(lambda: hub.get("/1/rollouts", model="shop-price")["rollouts"][0]["version"] == "1", 60, "it begins")
        hub.cli("rollout", "pause", "shop-price")
        assert "paused" in running.result()
    for _ in range(2):
        assert "shop-price stays paused" in repository.run()
    repository.commit(PRICE.format(2))
    repository.run()


def check_a_narrowed_key(repository, hub):
    assert "shop cannot change shop-price" in hub.cli("publisher", "change", "shop", "--sites", "north").stderr
    repository.run()
    repository.commit(PRICE.format(2).replace(', "south"', ""))
    assert "may not change shop-price, which is deployed at south" in repository.run("mistake")
    hub.cli("publisher", "change", "shop", "--sites", "north,south")


def check_absent_sites(repository, hub, shops):
    git(repository.folder, "switch", "main")
    shops[1].cli("leave")
    wait_for(lambda: "left" in hub.cli("members").stdout, what="the hub hears that south has left")
    assert "not waiting for shop-price:2 at south" in repository.run()
    repository.commit(
        'name = "shop"\n[deployment.shop-price]\nversion = "2"\nsites = ["north", "south"]\nreplicas = 2\n'
    )
    assert "too few living sites may serve shop-price" in repository.run(ok=False)
    repository.commit(PRICE.format(2))
    shops[0].cli("leave")
    wait_for(lambda: hub.cli("members").stdout.count("left") >= 2, what="the hub hears that north has left")
    assert "too few living sites may serve shop-price" in repository.run(ok=False)


def test_the_pipeline_shows_applies_rolls_out_fails_and_prunes(tmp_path):
    viewer, key = Laptop(tmp_path / "viewer"), tmp_path / "viewer.key"
    public = viewer.json("admin", "key", "--out", key)["public"]

    def settings(site):
        if site.name == "hub":
            takes_logins(site, f'[page]\nviewers = ["branches={public}"]')

    with that_met(dict.fromkeys(("hub", "north", "south"), "DE"), settings) as (hub, *shops):
        publisher = invited(hub, "shop", "--models", "shop-*", "--sites", "north,south")
        repository = Repository(tmp_path, publisher.json("context", "export")["login"])
        repository.commit(PRICE.format(1) + STOCK, {"shop-price/1": DOUBLE, "shop-stock/1": DOUBLE})
        repository.run()
        assert [shop.model("shop-price", "1")["state"] for shop in shops] == ["ready", "ready"]
        assert answers(shops) == [[2, 6], [2, 6]]
        assert hub.get("/1/status")["models"] == []

        before = catalog(hub)
        repository.run()
        assert catalog(hub) == before

        git(repository.folder, "switch", "--create", "cheaper")
        repository.commit(PRICE.format(2), {"shop-price/2": negation(tmp_path / "2.onnx", "x")})
        viewer.cli("login", hub.json("invite")["invitation"], "--admin-key", key)
        shown = repository.run("cheaper", login=viewer.json("context", "export")["login"])
        assert 'version: "1" -> "2"' in shown
        assert "deployment shop-stock is pruned" in shown
        assert repository.run("cheaper") == shown
        assert catalog(hub) == before

        git(repository.folder, "switch", "main")
        git(repository.folder, "merge", "cheaper")
        assert "shop-price:2 is rolled out" in repository.run()
        assert answers(shops) == [[-1, -3], [-1, -3]]
        wait_for(lambda: shops[1].cli("infer", "shop-stock", "x=[[1,3]]", ok=False).returncode, what="it is pruned")

        # It passes the trial at the hub, but does not take what the shops' applications send.
        repository.commit(PRICE.format(3) + "requests_min = 20\n", {"shop-price/3": negation(tmp_path / "3.onnx", "z")})
        with asking(shops):
            assert "the rollout of shop-price:3 has failed" in repository.run(ok=False)
        assert "the rollout of shop-price:3 has failed" in repository.run(ok=False)

        git(repository.folder, "revert", "--no-edit", "HEAD")
        hub.cli("model", "retire", "shop-stock:1")
        assert "shop-stock:1 stays retired" in repository.run()
        assert answers(shops) == [[-1, -3], [-1, -3]]

        check_a_pause(repository, hub)
        check_mistakes_on_a_branch(repository)
        check_a_narrowed_key(repository, hub)
        check_absent_sites(repository, hub, shops)


def test_a_version_that_is_not_deployed_is_served_nowhere_and_passes_on_its_residency(tmp_path):
    with that_met({"hub": "DE"}) as (hub,):
        push = ("model", "push", "--name", "price", "--no-deploy")
        assert "takes no options that choose sites" in hub.cli(*push, str(DOUBLE), "--everywhere", ok=False).stderr
        hub.cli(*push, str(DOUBLE), "--residency", "DE")
        hub.cli(*push, str(negation(tmp_path / "2.onnx", "x")))
        versions = [(row["version"], row["residency"], row["sites"]) for row in hub.get("/1/models")["models"]]
        assert sorted(versions) == [("1", ["DE"], []), ("2", ["DE"], [])]


def test_a_revert_at_a_site_that_has_missed_the_change_wins_when_the_sites_meet_again(tmp_path):
    def deploy(version, *options):
        text = PRICE.format(version).replace('"north", "south"', '"hub", "spare"')
        (tmp_path / "fleet.toml").write_text(text)
        return pipeline.cli("apply", *options, "--yes", tmp_path / "fleet.toml")

    with that_met(dict.fromkeys(("hub", "spare"), "DE"), takes_logins) as (hub, spare):
        pipeline = invited(hub, "shop", "--models", "shop-*", "--login-at", "hub,spare")
        negated = negation(tmp_path / "negated.onnx", "x")
        for version, file in enumerate((negated, DOUBLE, negated), 1):
            pipeline.cli("model", "push", file, "--name", "shop-price", "--version", version, "--no-deploy")
        deploy(1, "--wait")
        deploy(2, "--wait")
        wait_for(lambda: spare.get("/1/rollouts")["rollouts"][0]["established"] == "2", what="spare has the rollout")
        spare.stop()
        deploy(3)
        hub.stop()
        spare.start()
        wait_for(lambda: pipeline.json("status")["name"] == "spare", 60, "spare answers alone")
        assert "is unchanged" in deploy(2).stdout
        hub.start().wait_ready()
        wait_for(lambda: 'version = "2"' in hub.cli("get", "deployment").stdout, 60, "the hub hears of the revert")
        wait_for(lambda: answers([hub, spare]) == [[2, 6], [2, 6]], 60, "both serve the reverted version")
        assert "is unchanged" in deploy(2).stdout


def test_apply_stops_waiting_for_a_site_that_goes_off_meanwhile(tmp_path):
    with that_met(dict.fromkeys(("hub", "north", "south"), "DE")) as (hub, _, south):
        hub.cli("model", "push", str(DOUBLE), "--name", "price", "--no-deploy")
        (file := tmp_path / "fleet.toml").write_text('[deployment.price]\nversion = "1"\nsites = ["north", "south"]\n')
        os.kill(south.pid_of("model-worker"), signal.SIGSTOP)
        with Laptop(tmp_path / "operator").start("apply", file, "--wait", "--config", hub.config) as applying:
            wait_for(lambda: "loading" in json.dumps(south.get("/1/status")["models"]), 30, "south begins to load")
            south.crash()
            assert "not waiting for south, which went off" in applying.communicate(timeout=CLI_S_MAX)[1]
        assert applying.returncode == 0
