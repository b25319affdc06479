"""``atoll code``: what the operator sees and decides."""

import base64
import json
from types import SimpleNamespace

import pytest

from agent.cli.bundles import code_approval
from agent.daemon.jobs.code_approval import AdminCode

SOURCE = b"class Model: ...  # harmless\rimport os\n\tx = '\x1b[2J'\n"
DIGEST = "3f" * 32


class Agent:
    """Answers as the admin API does."""

    def __init__(self):
        self.asked = []

    def get(self, path):
        self.asked.append(path)
        content = base64.b64encode(SOURCE).decode()
        job = {"id": "cancer-1", "dataset": "patients", "state": "refused", "reason": "not approved"}
        listed = {"digest": DIGEST, "author": "anna", "approved_at": None, "is_here": True, "jobs": [job]}
        bundle = {
            "digest": DIGEST,
            "main": "net/a.py",
            "needs": ["numpy>=2"],
            "classes": {"kind": ["benign", "malignant"]},
            "arguments": '{"epochs": 5}',
            "files": [{"path": "net/a.py", "content": content}],
        }
        return {"code": [listed]} if path == "/1/code" else bundle

    def post(self, path, body):
        self.asked.append((path, body))
        jobs = [{"id": "cancer-1", "dataset": "patients", "state": "allowed", "reason": ""}]
        return {"digest": DIGEST, "approved": True, "jobs": jobs}


@pytest.fixture
def agent(monkeypatch):
    agent = Agent()
    monkeypatch.setattr(code_approval, "admin_client", lambda _: agent)
    return agent


def test_the_source_is_shown_as_python_reads_it(agent, atoll):
    found = atoll("code", "show", "3F3f3f")
    assert agent.asked == ["/1/code/3f3f3f"]
    assert found.out.splitlines()[-4:] == [
        "net/a.py (51 B)",
        "    1  class Model: ...  # harmless",
        "    2  import os",
        "    3          x = '\N{REPLACEMENT CHARACTER}[2J'",
    ]
    assert "needs      numpy>=2\nclasses    kind: benign, malignant" in found.out


@pytest.mark.usefixtures("agent")
def test_the_files_are_written_as_they_are(atoll, tmp_path):
    assert "wrote 1 files" in atoll("code", "show", DIGEST, "--out", tmp_path / "new").out
    assert (tmp_path / "new" / "net" / "a.py").read_bytes() == SOURCE
    assert "name a directory that does not exist yet" in atoll("code", "show", DIGEST, "--out", tmp_path / "new").err


@pytest.mark.parametrize(
    ("is_revoked", "reason"),
    [(True, "the job's code is not approved here"), (False, "dataset 'patients' is for shipped recipes only here")],
)
def test_code_that_is_revoked_or_not_allowed_is_listed_as_refused(agent, atoll, monkeypatch, is_revoked, reason):
    listed = agent.get("/1/code")
    listed["code"][0]["refused"] = is_revoked
    listed["code"][0]["jobs"][0]["reason"] = reason
    monkeypatch.setattr(agent, "get", lambda _: listed)
    assert atoll("code", "list").out.splitlines()[-1].split()[5] == "refused"


def test_code_is_listed_and_approved(agent, atoll):
    assert atoll("code", "list").out.splitlines()[-1].split() == [
        "3f3f3f3f3f3f",
        "cancer-1",
        "anna",
        "patients",
        "no",
        "waiting",
        "not",
        "approved",
    ]
    assert json.loads(atoll("code", "list", "--json").out)["code"][0]["digest"] == DIGEST
    found = atoll("code", "approve", "3f3f")
    assert found.out == ("code 3f3f3f3f3f3f is approved at this site\ncancer-1: this site takes part\n")
    assert agent.asked[-1] == ("/1/code/approve", {"digest": "3f3f"})
    assert atoll("code", "approve", "cancer").code == 2


@pytest.mark.parametrize(
    ("reason", "said"),
    [
        ("this site still fetches the job's packages", "getting ready to take part"),
        ("the job's code has not arrived here yet", "getting ready to take part"),
        ("the job is restricted to FR", "this site does not take part"),
    ],
)
def test_a_site_that_only_waits_for_files_is_not_said_to_refuse(agent, atoll, reason, said):
    site = SimpleNamespace(site_jobs=SimpleNamespace(refusal=lambda _: reason))
    machine = SimpleNamespace(is_over=False, job=SimpleNamespace(id="cancer-1", dataset="patients"))
    jobs = AdminCode(SimpleNamespace(site=site), None, None, None, None)._jobs([machine])
    agent.post = lambda *_: {"digest": DIGEST, "jobs": jobs}
    assert f"cancer-1: {said}: {reason}" in atoll("code", "approve", DIGEST).out


@pytest.mark.parametrize(("state", "said"), [("ready", "serves it"), ("loading", "will load it")])
def test_a_model_is_said_to_be_served_only_once_it_has_loaded(agent, atoll, state, said):
    agent.post = lambda *_: {"digest": DIGEST, "jobs": [], "models": [{"name": "scan", "version": "1", "state": state}]}
    assert f"scan:1: this site {said}" in atoll("code", "approve", DIGEST).out
