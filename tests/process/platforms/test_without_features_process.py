"""A program without one of its features, and without those that require it, still makes a working site."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import httpx
import pytest
from daemon_cluster import (
    ROOT,
    Daemon,
    digits,
    found,
    has_finished,
    join,
    running,
    scratch,
    submit_job,
    wait_for,
    write_digits,
)
from program_copy import SiteOfCopy, copy_without

from agent.drivers.system.feature_registry import list_features
from agent.foundation.state_entries import StateFile
from agent.logic.training.missing_protection import NO_PRIVACY_FEATURE

pytestmark = pytest.mark.process

FEATURES = {feature.name: feature.manifest for feature in list_features()}
UPGRADE_CHECK = (
    "import asyncio; from agent.daemon.upgrades.import_check import require_features; asyncio.run(require_features())"
)
PRIVATE_JOB = 'name = "a"\ndataset = "digits"\nrecipe = "mnist-2nn"\nrounds = 1\n[privacy]\n'
USE_CLIENT = """
import json, sys
from agent.client import Client, Refused

client = Client(sys.argv[1])
assert client.status()["name"] == "shop"
assert client.ask("double", {"x": [[1, 2]]}) == [[2, 4]]
assert client.run("members")
for method, arguments, feature in json.loads(sys.argv[2]):
    try:
        getattr(client, method)(*arguments)
    except Refused as error:
        assert error.why == f"this program lacks the feature {feature}", error
    else:
        sys.exit(f"{method} works without {feature}")
"""
METHODS_OF_FEATURES = [
    ("embed", ["model", "text"], "language"),
    ("rerank", ["model", "query", ["text"]], "language"),
    ("events", ["door"], "streams"),
    ("watch", ["door"], "streams"),
    ("counts", [], "streams"),
    ("usage", [], "applications"),
    ("describe", ["digits"], "privacy"),
    ("push", [{"a fitted": "model"}, "name"], "tables"),
]


def with_dependents(name):
    removed = {name}
    for other, manifest in FEATURES.items():  # each comes after those that it requires
        if removed.intersection(manifest.requires):
            removed.add(other)
    return removed


@pytest.mark.parametrize("name", FEATURES)
def test_a_site_without_the_feature_joins_serves_and_trains(name):
    with scratch() as folder:
        hub, shop = found(folder, "hub"), SiteOfCopy(folder, "shop")
        shop.program = copy_without(folder / "program", with_dependents(name))
        for verb in FEATURES[name].commands.verbs:
            assert "unknown verb" in shop.cli(verb.name, ok=False).stderr
        for section in FEATURES[name].settings:
            shop.configure(f"[{section.name}]")
            assert f"unknown section {section.name!r}" in shop.cli("run", ok=False).stderr
        if FEATURES[name].training.launchers:
            shop.configure('[training.launcher]\ncommand = ["srun"]\nfolder = "/shared/atoll"')
            assert "built without a launcher" in shop.cli("run", ok=False).stderr
        if any(part.replaces == "RequestTap" for part in FEATURES[name].parts):
            shop.configure('[datasets.visits]\ncollect = "double"')
            assert "has collect, but this program lacks" in shop.cli("run", ok=False).stderr
        for recipe in FEATURES[name].training.recipes:
            (folder / "job.toml").write_text(f'name = "a"\ndataset = "d"\nrecipe = "{recipe.name}"')
            assert "built without the recipe" in shop.cli("job", "submit", str(folder / "job.toml"), ok=False).stderr

        bind_digits = digits(samples=200)
        bind_digits(hub)
        bind_digits(shop)
        with running(hub, shop):
            join(hub.start().wait_ready(), shop)
            shop.start().wait_ready()
            wait_for(lambda: "shop" in hub.alive() and "hub" in shop.alive(), what="they meet", of=[hub, shop])
            job = submit_job(hub, rounds=1)

            admin_key = str(hub.identity_dir / "admin.key")
            model = str(ROOT / "examples/double.onnx")
            shop.cli("model", "push", model, "--name", "double", "--version", "1", "--admin-key", admin_key)
            assert shop.model("double", "1")["state"] == "ready"
            assert json.loads(shop.cli("infer", "double", "x=[[1, 2]]").stdout) == [[2, 4]]
            shop.cli("reload")
            refused = json.dumps([call for call in METHODS_OF_FEATURES if call[-1] in with_dependents(name)])
            subprocess.run([*shop.program[:-2], "-c", USE_CLIENT, shop.config, refused], check=True, timeout=120)

            # The job's round needs both sites.
            wait_for(lambda: has_finished(shop.listed_job(job)), 120, "the job ends", [hub, shop])
            assert "Traceback" not in shop.log()


def test_a_site_that_cannot_enforce_limits_refuses_only_the_applications_that_have_some():
    with scratch() as folder:
        hub, shop = found(folder, "hub"), SiteOfCopy(folder, "shop")
        shop.program = copy_without(folder / "program", with_dependents("applications"))
        with running(hub, shop):
            join(hub.start().wait_ready(), shop)
            shop.start().wait_ready()
            wait_for(lambda: "shop" in hub.alive() and "hub" in shop.alive(), what="they meet", of=[hub, shop])
            entries = folder / "applications.toml"
            entries.write_text("[application.limited]\nrequests_per_day = 1000\n[application.free]\nshare = 2\n")
            admin_key = str(hub.identity_dir / "admin.key")
            assert "lacks the feature" in shop.cli("apply", str(entries), "--admin-key", admin_key, ok=False).stderr
            hub.cli("apply", str(entries), "--yes")
            options = ("--fleet", "--scope", "infer:*")
            tokens = {name: hub.json("app", "token", "create", name, *options)["token"] for name in ("limited", "free")}
            hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--replicas", "2")

            def ask(site, application):
                body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
                headers = {"Authorization": f"Bearer {tokens[application]}"}
                return httpx.post(f"http://{site.http}/v2/models/double/infer", json=body, headers=headers)

            wait_for(lambda: ask(shop, "free").is_success, of=[shop])
            refused = ask(shop, "limited")
            assert refused.status_code == 503
            assert "cannot enforce the limits of application limited" in refused.text
            assert "cannot enforce limits" in shop.cli("doctor", ok=False).stdout
            assert ask(hub, "limited").is_success


def test_the_doctor_and_an_upgrade_notice_a_dormant_feature_that_does_not_import():
    with scratch() as folder:
        site = SiteOfCopy(folder, "shop")
        site.program = copy_without(folder / "program", ())
        check = [*site.program[:-2], "-c", UPGRADE_CHECK]
        subprocess.run(check, check=True, timeout=120)

        (folder / "program/agent/features/streams/daemon/supervisor.py").write_text("import lost_library")
        assert "does not load: No module named 'lost_library'" in site.cli("doctor", ok=False).stdout
        failed = subprocess.run(check, check=False, timeout=120, capture_output=True, text=True)
        assert "a feature of this version does not load" in failed.stderr
        assert "lost_library" in failed.stderr


def test_a_site_without_language_models_refuses_what_needs_them_and_stores_their_models():
    with scratch() as folder:
        hub, shop = found(folder, "hub"), SiteOfCopy(folder, "shop")
        shop.program = copy_without(folder / "program", with_dependents("language"))
        shop.configure(f'[upstreams.ollama]\nurl = "http://{hub.http}/v1"')
        with running(hub, shop):
            join(hub.start().wait_ready(), shop)
            shop.start().wait_ready()
            wait_for(lambda: "shop" in hub.alive() and "hub" in shop.alive(), what="they meet", of=[hub, shop])
            admin_key = ("--admin-key", str(hub.identity_dir / "admin.key"))

            def push(*arguments):
                return shop.cli("model", "push", *arguments, "--name", "llama", *admin_key, ok=False)

            (folder / "llama").mkdir()
            (folder / "llama/config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
            (folder / "llama/model.safetensors").write_bytes(b"weights")
            (folder / "llama.gguf").write_bytes(b"GGUF" + bytes(100))
            assert "is not converted here" in push(str(folder / "llama")).stderr
            assert "it is a GGUF file" in push(str(folder / "llama.gguf")).stderr
            assert "unrecognized arguments: --as-is" in push(str(folder / "llama.gguf"), "--as-is").stderr
            assert "no worker for models of the kind upstream" in push("llama3", "--upstream", "ollama").stderr
            assert "lacks the feature that passes requests on" in shop.cli("doctor", ok=False).stdout
            assert httpx.get(f"http://{shop.http}/v1/models").status_code == 404

            assert push("llama3", "--upstream", "ollama", "--no-check", "--no-deploy").returncode == 0
            wait_for(lambda: "llama" in hub.cli("model", "list").stdout, of=[hub, shop])
            assert "Traceback" not in shop.log()


def read_ledger_rows(site):
    with closing(sqlite3.connect(f"file:{site.state_dir / StateFile.DATABASE}?mode=ro", uri=True)) as database:
        return database.execute("SELECT key, value FROM meta WHERE key GLOB 'privacy_account *'").fetchall()


def test_a_site_without_privacy_runs_no_protected_job_and_keeps_its_ledger():
    with scratch() as folder:
        hub, shop = found(folder, "hub"), SiteOfCopy(folder, "shop")
        shop.program = whole = (sys.executable, "-m", "agent")
        digits(samples=200)(hub)
        data = write_digits(shop.folder / "data", part=1, samples=200)
        shop.configure(f'[datasets.digits]\npath = "{data}"\n[datasets.digits.privacy]\nepsilon_total = 10.0')
        with running(hub, shop):
            join(hub.start().wait_ready(), shop)
            shop.start().wait_ready()
            shop.cli("dataset", "confirm", "digits", "--spent", "2.5")
            shop.stop()
            ledger = read_ledger_rows(shop)
            assert ledger

            shop.program = copy_without(folder / "program", with_dependents("privacy"))
            shop.start().wait_ready()
            wait_for(lambda: "shop" in hub.alive() and "hub" in shop.alive(), what="they meet", of=[hub, shop])
            file = folder / "job.toml"
            for key in ("secure_sum = true", "epsilon = 3.0"):
                file.write_text(f"{PRIVATE_JOB}{key}")
                assert NO_PRIVACY_FEATURE in shop.cli("job", "submit", str(file), ok=False).stderr
            # The whole program's command, at the site that lacks the feature.
            submit = ("job", "submit", str(file), "--admin-key", str(hub.identity_dir / "admin.key"))
            assert NO_PRIVACY_FEATURE in Daemon.cli(shop, *submit, ok=False).stderr

            file.write_text(f"sites_min = 1\n{PRIVATE_JOB}epsilon = 3.0")
            job = hub.json("job", "submit", str(file))["id"]
            wait_for(lambda: has_finished(shop.listed_job(job)), 120, "the job ends", [hub, shop])
            for site in (hub, shop):
                shown = site.json("job", "show", job)
                assert [[part["name"] for part in done["counted"]] for done in shown["rounds_done"]] == [["hub"]]
            assert f"{job}: finished" in shop.cli("job", "show", job).stdout
            assert "left this site" in shop.cli("audit", "report").stdout
            assert "Traceback" not in shop.log()
            shop.stop()
            assert read_ledger_rows(shop) == ledger

            shop.program = whole
            shop.start().wait_ready()
            assert [row["spent"] for row in shop.json("audit", "report")["datasets"]] == [2.5]
