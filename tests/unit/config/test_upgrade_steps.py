"""Each step appears for the sites that it concerns, and its remedy settles it."""

import re
from dataclasses import replace
from unittest.mock import Mock

import pytest

from agent.config.layers import layered, parse_own
from agent.config.release_comments import uncomment_present
from agent.config.upgrade_notices import list_notices
from agent.config.upgrade_steps import SiteContents, list_steps
from agent.wire.catalog_documents import Job, ModelVersion
from agent.wire.model_kinds import LIBRARY

RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
KEYED = '[upstreams.rack]\nurl = "http://10.0.0.9/v1"\nkey_variable = "KEY"\n'
UPSTREAM = '[upstreams.rack]\nurl = "http://127.0.0.1:11434/v1"\n'
DATASET = '[datasets.ward]\npath = "/data/ward.csv"\n'


def find_steps(text, applications=0):
    return {step.key: step for step in list_steps(layered(parse_own(uncomment_present(text)), ()), applications)}


@pytest.mark.parametrize(
    ("text", "applications", "key"),
    [
        ('[listen]\nhttp_host = "0.0.0.0"\n', 0, "listen.plain_http"),
        ("[listen]\n", 1, "listen.http_tokens"),
        (KEYED, 0, "upstreams.rack.plain_http"),
        (UPSTREAM, 2, "upstreams.rack.shared_cache"),
    ],
)
def test_a_required_step_ends_with_the_line_that_it_names(text, applications, key):
    step = find_steps(text, applications)[key]
    assert step.is_required
    line = re.search(r'(#since 0.7: )?\w+ = (true|"auto")', step.remedy)[0]
    assert key not in find_steps(f"{text}{line}\n", applications)


def test_what_stops_no_model_or_client_is_only_listed():
    steps = find_steps(f'{UPSTREAM}{DATASET}collect = "risk"\n')
    assert {key: step.is_required for key, step in steps.items()} == {
        "listen.http_tokens": False,
        "datasets.ward.privacy.secure_sum": False,
        "datasets.ward.models": False,
        "backups.recipients": False,
        "backups": False,
        "backups.samples": False,
        "audit.keep_days": False,
        "upgrades.needs_consent": False,
    }


def test_a_site_that_has_decided_everything_needs_only_a_new_backup():
    decided = '[listen]\nhttp_tokens = "never"\n[upgrades]\nneeds_consent = true\n[audit]\nkeep_days = 9\n'
    decided += f'[backups]\nrecipients = ["{RECIPIENT}"]\n'
    assert [*find_steps(f"{decided}{DATASET}models = []\nprivacy.secure_sum = true\n", applications=3)] == ["backups"]


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('[listen]\nhttp_tokens = "auto"\n', "tokens"),
        ('[listen]\nhttp_host = "0.0.0.0"\nplain_http = true\n', "clients"),
        ("[serving]\nrefuse_changed_tensors = true\n", "serving.refuse_changed_tensors"),
    ],
)
def test_a_setting_whose_effect_has_changed_is_listed(text, key):
    assert find_steps(text, applications=1).keys() - find_steps("", applications=1).keys() == {key}


def find_notices(text="", **contents):
    return {step.key: step.change for step in list_notices(layered(parse_own(text), ()), SiteContents(**contents))}


def test_notices_are_about_what_the_cluster_has():
    model = ModelVersion("risk", "1", bytes(32), 1, "onnx", ("DE",), golden="{}")
    assert [*find_notices()] == [*find_notices(catalog=[replace(model, is_retired=True)])] == ["scripts"]
    assert [*find_notices(catalog=[model])] == ["requests", "tensors", "pushes", "lightgbm", "smoke-tests", "scripts"]
    chat = replace(model, residency=(), is_language=True)
    assert [*find_notices(catalog=[chat], applications=1)] == ["language-models", "pushes", "usage", "scripts"]
    assert "lightgbm" in find_notices(catalog=[model.as_kind(LIBRARY)])
    assert [*find_notices(f'{DATASET}[sources.door]\nurl = "https://door"\n')] == ["jobs", "streams", "scripts"]


@pytest.mark.parametrize(
    ("allowed", "is_approved", "is_listed"),
    [("approved", False, True), ("approved", True, False), ("signers", False, False), ("none", True, True)],
)
def test_a_model_is_named_if_the_site_would_not_run_the_code_of_its_job(allowed, is_approved, is_listed):
    job = Mock(Job, publish="risk", code=b"digest", publish_as="", residency=())
    text = f'[serving.code]\nallowed = "{allowed}"\n'
    notices = find_notices(text, catalog=[job], approved_code=[job.code] * is_approved)
    assert ("the code of risk" in notices.get("job-code", "")) == is_listed


def test_a_job_with_a_residency_is_named_for_its_results():
    job = Mock(Job, id="risk-00000001", publish="", residency=("DE",))
    assert "results of risk-00000001" in find_notices(catalog=[job])["results"]
