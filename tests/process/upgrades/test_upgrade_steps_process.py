"""``atoll upgrade steps`` on the state and settings of a real site of 0.6, running and stopped."""

import json
import subprocess
import urllib.error
import urllib.request

import pytest
from daemon_cluster import ATOLL, PASSPHRASE, Daemon, has_finished, running, scratch, wait_for
from released_sites import RELEASE_0_6, released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

JOB = """
name = "texts"
code = "main.py"
dataset = "notes"
publish = "texts"
rounds = 1
sites_min = 1
classes = { risk = ["a", "b"] }
"""
CODE = """
import torch
def model():
    return torch.nn.Linear(2, 2)
def load(table):
    return torch.tensor([[text.count(letter) for letter in "ab"] for text in table["note"]]).float(), table["risk"]
"""


def run_released(site, *arguments):
    words = [*site.program, *arguments, "--json", "--config", site.config]
    done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def list_steps(site):
    """Return whether each step is required, by its key."""
    words = [*ATOLL, "upgrade", "steps", "--json", "--config", site.config]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.stdout, done.stderr
    steps = {step["key"]: step["is_required"] for step in json.loads(done.stdout)["steps"]}
    assert done.returncode == any(steps.values())
    return steps


def is_available(site, token):
    request = urllib.request.Request(
        f"http://{site.http}/v2/models/texts/available", headers={"Authorization": f"Bearer {token}"}
    )
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request):
            return True
    except urllib.error.HTTPError as error:
        error.close()
        return False


def test_the_steps_name_what_an_upgrade_would_stop():
    with scratch() as folder, running(site := Daemon(folder, "ward")):
        (rows := folder / "notes.csv").write_text(
            "note,risk\n" + "".join(f"{risk * length},{risk}\n" for length in range(2, 60) for risk in "ab")
        )
        site.configure(f'[datasets.notes]\npath = "{rows}"\ncode = "signers"\n[serving]\nrefuse_changed_tensors = true')
        site.config.write_text(site.config.read_text().replace('http_tokens = "never"', ""))
        site.program = released_program(folder / "released", RELEASE_0_6)
        (passphrase := folder / "passphrase").write_text(PASSPHRASE)
        place = ("--name", "ward", "--region", "north", "--tier", "core", "--jurisdiction", "DE")
        run_released(site, "init", *place, "--passphrase-file", passphrase)
        site.start().wait_ready()
        token = run_released(site, "app", "token", "create", "till", "--scope", "infer:texts")["token"]
        (folder / "main.py").write_text(CODE)
        (folder / "job.toml").write_text(JOB)
        job = run_released(site, "job", "submit", str(folder / "job.toml"))
        wait_for(lambda: has_finished(site.listed_job(job["id"])), 180, "the job ends", [site])
        wait_for(lambda: is_available(site, token), 60, "0.6 calls it available without its code", [site])

        of_settings = ("datasets.notes.privacy.secure_sum", "datasets.notes.models", "upgrades.needs_consent")
        of_storage = ("backups.recipients", "backups", "audit.keep_days")
        of_users = ("serving.refuse_changed_tensors", "job-code", "requests", "tensors", "jobs", "usage", "scripts")
        expected = {"listen.http_tokens": True} | dict.fromkeys((*of_settings, *of_storage, *of_users), False)
        assert list_steps(site) == expected
        site.stop()
        assert list_steps(site) == expected

        site.start().wait_ready()
        run_released(site, "code", "approve", job["code"][:12])
        site.config.write_text(site.config.read_text().replace("[listen]\n", '[listen]\nhttp_tokens = "always"\n'))
        del expected["job-code"], expected["listen.http_tokens"]
        assert list_steps(site) == expected
        site.stop()
        assert list_steps(site) == expected

        del site.program
        site.start().wait_ready()
        assert list_steps(site) == {}
        wait_for(lambda: is_available(site, token), 120, "the model is still available", [site])
