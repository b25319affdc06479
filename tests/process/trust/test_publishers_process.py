"""A team's key at real sites, one of which runs release 0.4. The tests build on each other."""

import json
import re

import pytest
from daemon_cluster import admit, has_finished, running, that_met, wait_for, write_digits
from demand_cluster import write_model
from released_sites import RELEASE_0_4, released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

FILE = """
name = "fraud"
[deployment.fraud-card]
version = "1"
sites = ["berlin", "paris"]
"""
FALLBACK = '[fallback.fraud-card]\nmodel = "fraud-loan"\n'
CALLER = """
import numpy

def answer(name: str, models) -> float:
    return float(models[name](x=numpy.zeros(1, numpy.int64))["y"][0])
"""


@pytest.fixture(scope="module")
def sites():
    def settings(site):
        if site.name == "berlin":
            data = write_digits(site.folder / "data", part=0, samples=100)
            site.configure(f'[datasets.digits]\npath = "{data}"')
        elif site.name == "paris":
            site.configure('[serving.code]\nallowed = "signers"\nprocesses = 1')
        else:
            site.program = released_program(site.folder / "released", RELEASE_0_4)

    with that_met({"berlin": "DE", "paris": "FR", "shop": "DE"}, settings) as found:
        yield found


def new_key(site, name):
    made = site.json("admin", "key", "--out", str(site.folder / f"{name}.key"))
    return made["public"], ("--admin-key", made["file"])


@pytest.fixture(scope="module")
def team(sites):
    berlin = sites[0]
    public, as_team = new_key(berlin, "fraud")
    berlin.cli("publisher", "add", "fraud", public, "--models", "fraud-*", "--sites", "berlin,paris", "--expires", "1h")
    return as_team


def push(site, name, value, *options, ok=True):
    path = write_model(site.folder / f"{value}.onnx", value)
    return site.cli("model", "push", path, "--name", name, *options, ok=ok)


def apply(site, text, *options, ok=True):
    (site.folder / "fraud.toml").write_text(text)
    return site.cli("apply", str(site.folder / "fraud.toml"), "--yes", *options, ok=ok)


def serves(site, model):
    """The versions that are ready at a site."""
    rows = site.get("/1/models", model=model)["models"]
    return {
        row["version"]
        for row in rows
        if any(place["name"] == site.name and place["state"] == "ready" for place in row["sites"])
    }


def documents(site, kind):
    return {row["name"]: row for row in site.get("/1/documents", kind=kind)["documents"]}


def test_a_push_deploys_to_the_keys_sites(sites, team):
    berlin, paris, _ = sites
    push(berlin, "fraud-card", 1, *team)
    assert serves(berlin, "fraud-card") == serves(paris, "fraud-card") == {"1"}
    assert "fraud (" in paris.cli("history", "deployment", "fraud-card").stdout
    (row,) = paris.get("/1/people")["publishers"]
    assert (row["name"], row["state"], row["sites"]) == ("fraud", "valid", ["berlin", "paris"])


@pytest.mark.parametrize(
    ("options", "text"),
    [
        (("--name", "ads"), "may not change the model ads"),
        (("--name", "fraud-x", "--sites", "shop"), "may not deploy fraud-x at shop"),
        (("--name", "fraud-x", "--everywhere"), "may not deploy fraud-x at every site"),
    ],
)
def test_a_push_beyond_the_scope_is_refused_before_its_file_is_read(sites, team, options, text):
    (sites[0].folder / "broken.onnx").write_text("no model")
    done = sites[0].cli("model", "push", str(sites[0].folder / "broken.onnx"), *options, *team, ok=False)
    assert done.returncode != 0
    assert text in done.stderr
    assert "may only publish fraud-* at berlin, paris" in done.stderr


def test_files_rollbacks_and_removals_work_for_its_own_models(sites, team):
    berlin, paris, _ = sites
    push(berlin, "fraud-loan", 2, *team)
    push(berlin, "fraud-card", 3, *team)
    berlin.cli("rollback", "deployment", "fraud-card", *team)
    wait_for(lambda: serves(paris, "fraud-card") == {"1"}, 30, "the rollback", sites)
    berlin.cli("model", "retire", "fraud-card:2", *team)

    apply(berlin, FILE + FALLBACK, *team)
    berlin.cli("diff", str(berlin.folder / "fraud.toml"))
    assert "fallback fraud-card is pruned" in apply(berlin, FILE, "--prune", *team).stdout
    refused = apply(berlin, FILE + '[policy.fraud-eu]\nanswer_in = ["DE"]\n', *team, ok=False)
    assert "may not sign a resource of the kind policy" in refused.stderr
    berlin.cli("model", "remove", "fraud-loan:1", "--yes", *team)
    wait_for(lambda: not serves(paris, "fraud-loan"), 30, "the removal", sites)


def test_its_code_needs_approval_and_calls_only_its_own_models(sites, team):
    berlin, paris, _ = sites
    push(berlin, "ads", 4)
    push(berlin, "others", 4)
    (berlin.folder / "caller.py").write_text(CALLER)
    berlin.cli("model", "push", str(berlin.folder / "caller.py"), "--name", "fraud-code", "--no-wait", *team)
    wait_for(lambda: serves(berlin, "fraud-code"), 60, "the code", sites)
    wait_for(lambda: "not approved" in json.dumps(paris.get("/1/models", model="fraud-code")), 30, "paris", sites)

    def call(name):
        done = berlin.cli("infer", "fraud-code", f"name={name}", ok=False)
        return done.stdout + done.stderr

    assert "1.0" in call("fraud-card")
    assert "may not call 'ads'" in call("ads")
    berlin.cli("publisher", "change", "fraud", "--uses", "ads")
    wait_for(lambda: "4.0" in call("ads"), 20, "the permission", sites)


def test_its_job_trains_beside_an_older_site_and_deploys_to_its_sites(sites, team):
    berlin, paris, shop = sites
    path = berlin.folder / "job.toml"
    job = 'name = "digits"\nrecipe = "mnist-2nn"\ndataset = "digits"\nrounds = 1\nsites_min = 1\npublish = "{}"\n'
    job += "publish_if_worse = true\n"  # one round on 100 digits is no better than guessing
    path.write_text(job.format("fraud-digits"))
    assert "may not submit training jobs" in berlin.cli("job", "submit", str(path), *team, ok=False).stderr
    berlin.cli("publisher", "change", "fraud", "--jobs")
    done = berlin.cli("job", "submit", str(path), "--json", *team)
    submitted = json.loads(done.stdout)
    assert "shop" in done.stderr
    assert shop.get("/1/status")["site"] not in submitted["committee"]
    wait_for(lambda: has_finished(berlin.listed_job(submitted["id"])), 120, "the job", sites)
    wait_for(lambda: serves(paris, "fraud-digits"), 60, "its model", sites)
    path.write_text(job.format("ads"))
    assert "may not change the model ads" in berlin.cli("job", "submit", str(path), *team, ok=False).stderr


def test_an_older_site_is_named_and_keeps_taking_the_admins_changes(sites, team):
    berlin, _, shop = sites
    berlin.cli("publisher", "change", "fraud", "--everywhere")
    assert "would not serve them" in push(berlin, "fraud-all", 5, "--replicas", "1", *team, ok=False).stderr
    done = push(berlin, "fraud-all", 5, "--everywhere", *team)
    assert "shop cannot check a publisher's signature" in done.stderr
    push(berlin, "ads", 6, "--everywhere")
    assert serves(shop, "ads") == {"2"}
    assert set(documents(shop, "deployment")) == {"ads", "others"}


def test_narrowing_takes_over_only_what_is_beyond_the_new_scope(sites, team):
    berlin, _, shop = sites
    changed = berlin.json("publisher", "change", "fraud", "--sites", "berlin,paris")
    assert changed["documents"] == [{"kind": "deployment", "name": "fraud-all", "action": "kept"}]
    assert "which is deployed at every site" in push(berlin, "fraud-all", 7, *team, ok=False).stderr
    wait_for(lambda: "fraud-all" in documents(shop, "deployment"), 30, "the admin's document", sites)


def test_a_key_expires_and_can_be_extended(sites, team):
    berlin = sites[0]
    berlin.cli("publisher", "change", "fraud", "--expires", "1s")
    wait_for(lambda: "expired" in berlin.cli("publisher", "list").stdout, 10, "the end", sites)
    assert "the key of fraud expired" in push(berlin, "fraud-card", 8, *team, ok=False).stderr
    assert "fraud cannot publish after" in berlin.cli("doctor", ok=False).stdout
    berlin.cli("publisher", "change", "fraud", "--expires", "never")
    push(berlin, "fraud-card", 8, *team)


def test_models_outlast_a_new_key_the_admin_who_added_it_and_the_removal(sites, team):
    berlin, paris, shop = sites
    root = "--passphrase-file", str(berlin.folder / "passphrase")
    bob, as_bob = new_key(berlin, "bob")
    berlin.cli("admin", "add", bob, "--name", "bob", *root)
    public, as_new = new_key(berlin, "laptop")
    assert berlin.json("publisher", "add", "fraud", public, *as_bob)["sites"] == ["berlin", "paris"]
    assert "was removed" in push(berlin, "fraud-card", 9, *team, ok=False).stderr
    push(berlin, "fraud-card", 9, *as_new)
    berlin.cli("admin", "remove", "bob", *root)
    push(berlin, "fraud-card", 10, *as_new)
    berlin.cli("publisher", "remove", "fraud")
    assert "was removed" in push(berlin, "fraud-card", 11, *as_new, ok=False).stderr

    paris.stop()
    paris.start().wait_ready()
    rome = admit(berlin, "rome", "IT")
    with running(rome):
        rome.start().wait_ready()
        for site, model, version in ((paris, "fraud-card", "5"), (rome, "fraud-all", "1"), (shop, "fraud-all", "1")):
            wait_for(lambda site=site, model=model, version=version: serves(site, model) == {version}, 60, model, sites)
    assert "not approved" in json.dumps(paris.get("/1/models", model="fraud-code"))
    assert "may not call 'others'" in berlin.cli("infer", "fraud-code", "name=others", ok=False).stderr
    for site in (berlin, paris):
        assert "removed key" not in site.cli("doctor", ok=False).stdout


def test_a_key_has_all_names_of_a_renamed_site_and_is_not_replaced_by_mistake():
    with that_met({"hub": "DE", "mill": "DE"}) as (hub, mill):
        public, as_team = new_key(hub, "wind")
        hub.cli("publisher", "add", "wind", public, "--models", "wind-*", "--sites", "mill")
        push(hub, "wind-yaw", 1, *as_team)
        hub.cli("site", "rename", "mill", "mill-north")
        wait_for(lambda: "mill-north" in hub.cli("members").stdout, 30, "it has its new name", [hub, mill])
        assert hub.json("publisher", "change", "wind", "--sites", "mill-north")["documents"] == []
        push(hub, "wind-yaw", 2, "--sites", "mill-north", "--no-wait", *as_team)

        other, _ = new_key(hub, "solar")
        assert "has a key already" in hub.cli("publisher", "add", "wind", other, "--models", "sun-*", ok=False).stderr
        pushed = push(hub, "wind-none", 3, "--sites", "mill", "--regions", "sea", *as_team)
        assert "mill does not get it: it is not in the region sea" in pushed.stderr


def test_a_version_that_a_review_drops_stops_answering_although_its_deployment_is_kept(tmp_path):
    with that_met({"hub": "DE"}) as (hub,):
        public, as_team = new_key(hub, "wind")
        hub.cli("publisher", "add", "wind", public, "--models", "wind-*")
        push(hub, "wind-yaw", 1, *as_team)
        push(hub, "wind-yaw", 2, *as_team)
        remove = ("publisher", "remove", "wind", "--review", str(review := tmp_path / "review"))
        hub.cli(*remove, ok=False)
        review.write_text(re.sub(r"keep(?= \w+  model wind-yaw:2)", "drop", review.read_text()))
        hub.cli(*remove)
        wait_for(lambda: serves(hub, "wind-yaw") == {"1"}, 30, "the former version is back", [hub])
