"""``agent.cli.jobs.submit``: a job with its own code; see also ``test_jobs_status.py``."""

from dataclasses import replace
from unittest.mock import AsyncMock

import pytest

from agent.cli.jobs.checks_without_data import BuiltModel
from agent.logic.bundles.code_bundle import parse_bundle
from agent.logic.distribution.manifest import build, digest_of, encode
from agent.logic.federation.job_spec import parse_job_spec

JOB = """\
name = "cancer"
code = "cancer.py"
dataset = "patients"
needs = ["numpy>=2"]
best = "auc"
classes = { diagnosis = ["benign", "malignant"] }

[arguments]
epochs = 5
"""
SOURCE = """\
class Model: ...
def evaluate(model, data):
    return {"auc": 0.5}
"""


@pytest.fixture
def job(founded, admin_of, tmp_path):
    admin_of(founded)
    (tmp_path / "cancer.toml").write_text(JOB)
    (tmp_path / "cancer.py").write_text(SOURCE)
    return tmp_path / "cancer.toml"


def test_code_is_uploaded_and_its_digest_signed(atoll, canned, founded, job):
    found = atoll("job", "submit", job, "--config", founded)
    assert (found.code, found.err) == (0, "")
    bundle = parse_bundle(canned.blob)
    assert bundle.files[0].content == SOURCE.encode()
    assert (bundle.needs, bundle.arguments) == (("numpy>=2",), '{"epochs": 5}')
    (body,) = canned.bodies
    digest = digest_of(encode(build([canned.blob])))
    assert (body.recipe, body.code, body.best) == ("code", digest, "auc")


def test_nothing_is_uploaded_while_the_source_has_a_mistake(atoll, canned, founded, job):
    (job.parent / "cancer.py").write_text("class Model:\n")
    found = atoll("job", "submit", job, "--config", founded)
    assert found.code == 1
    assert "cancer.py, line 1: expected an indented block" in found.err
    assert canned.bodies == []


def test_the_key_is_checked_before_the_base_is_downloaded(atoll, canned, founded, job, monkeypatch):
    monkeypatch.setattr("agent.cli.jobs.base_model_checks.downloaded", lambda *_: pytest.fail("it downloads"))
    job.write_text('base = "hf:owner/name"\nshare = ["head.*"]\n' + JOB)
    canned.admin_keys.clear()
    assert "is not an admin" in atoll("job", "submit", job, "--config", founded).err


def test_the_base_is_uploaded_too(atoll, canned, founded, job, monkeypatch):
    monkeypatch.setattr("agent.cli.jobs.submit.check_without_data", lambda *_, **__: BuiltModel())
    header = b'{"a":{"dtype":"F32","shape":[1],"data_offsets":[0,4]}}'
    file = len(header).to_bytes(8, "little") + header + bytes(4)
    (job.parent / "model.safetensors").write_bytes(file)
    job.write_text('base = "model.safetensors"\nshare = ["head.*"]\n' + JOB)
    found = atoll("job", "submit", job, "--config", founded)
    assert (found.code, found.err) == (0, "")
    assert canned.blob == file, "after the code"
    (body,) = canned.bodies
    assert body.base == digest_of(encode(build([file])))


def test_a_data_set_that_the_site_does_not_have_is_told(atoll, canned, founded, job):
    job.write_text(JOB.replace('"patients"', '"wein"'))
    found = atoll("job", "submit", job, "--config", founded)
    assert (found.code, found.err) == (0, "atoll: this site has no 'wein', but 'weine'\n")
    assert len(canned.bodies) == 1, "other sites may have it"


@pytest.mark.parametrize("options", [(), ("--replace",)])
def test_a_standing_job_of_the_same_name_is_named_or_replaced(atoll, canned, founded, job, options):
    job.write_text("repeat = { labels_new = 5 }\n" + JOB)
    spec = parse_job_spec({"name": "cancer", "recipe": "mnist-2nn", "dataset": "d", "repeat": {"labels_new": 5}})
    old = spec.job(identifier="cancer-0000000a", committee=(b"\1" * 32,))
    states = {old.id: "resting", "cancer-0000000b": "finished", "cancer-skin-0000000c": "resting"}
    canned.known = [*(replace(old, id=name) for name in states), replace(old, id="cancer-0000000d", repeat=None)]
    canned.jobs = AsyncMock(return_value=[{"id": name, "state": state} for name, state in states.items()])
    found = atoll("job", "submit", job, "--config", founded, *options)
    assert (found.code, [known.id for known in canned.known if known.id in found.err]) == (0, [old.id])
    assert [body.id for body in canned.bodies if body.is_cancelled] == [old.id] * len(options)


def test_a_submission_that_moves_to_another_site_uploads_again(atoll, canned, founded, job, monkeypatch):
    def move(_, work):
        work()
        canned.blob = b""
        canned.bodies.clear()
        return work()

    monkeypatch.setattr("agent.cli.shared.client.AdminClient.at_one_site", move)
    found = atoll("job", "submit", job, "--config", founded)
    assert (found.code, found.out.count("submitted")) == (0, 1)
    (body,) = canned.bodies
    assert body.code == digest_of(encode(build([canned.blob])))
