"""Each step appears for the sites that it concerns, and its remedy settles it."""

import re

import pytest

from agent.config.layers import layered, parse_own
from agent.config.release_comments import uncomment_present
from agent.config.upgrade_steps import list_steps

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
        "backups.samples": False,
        "upgrades.needs_consent": False,
    }


def test_a_site_that_has_decided_everything_has_no_step():
    decided = '[listen]\nhttp_tokens = "never"\n[upgrades]\nneeds_consent = true\n'
    assert find_steps(f"{decided}{DATASET}models = []\nprivacy.secure_sum = true\n", applications=3) == {}
