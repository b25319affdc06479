"""Which conditions the user has set, and what a rollout does until they are measured."""

from dataclasses import replace

import pytest

from agent.logic.catalog.rollout import LocalVersion, continued, rollout_id, with_waiver
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.catalog.rollout_conditions import KEYS, find_required
from agent.logic.catalog.toml_format import read, write
from agent.wire.catalog_documents import RESTART_P99_RATIO_MAX, Deployment
from agent.wire.membership_records import Stage
from tests.unit.logic.catalog.test_rollout import FIRST, LAST, READY, SITES, TERMS, part, peers

MODEL = '[deployment.m]\nversion = "1"\n[deployment.m.rollout]\n'
SETTINGS = "[settings.s]\nserving.slots = 8\n[settings.s.rollout]\n"


@pytest.mark.parametrize(
    ("head", "line", "is_required"),
    [
        (MODEL, "observe_s = 5", False),
        (MODEL, "error_rate_max = 0.01", True),
        (MODEL, "error_rate_max = 0", True),
        (MODEL, "error_rate_max = 1", False),
        (MODEL, "p99_ms_max = 0", False),
        (MODEL, "p99_ms_max = 9", True),
        (MODEL, "p99_ratio_max = 2", True),
        (SETTINGS, "observe_s = 5", False),
        (SETTINGS, "p99_ratio_max = 2", True),
        (SETTINGS, "p99_ratio_max = 0", False),
    ],
)
def test_a_condition_is_required_if_the_file_sets_it_even_to_its_default(head, line, is_required):
    (body,) = read(head + line, "file").values()
    required = find_required(body.rollout, RESTART_P99_RATIO_MAX if head == SETTINGS else 0.0)
    assert [KEYS[condition] for condition in required] == line.split()[:1] * is_required
    assert [*read(write(body), "file").values()] == [body]


def test_a_waiver_outlasts_apply_but_not_its_version():
    written = Deployment("m", "2", (), rollout=TERMS)
    waived = with_waiver(written, "2", "1")
    assert waived.rollout.waived == rollout_id(written)
    assert continued(written, waived, "1", 7) == waived
    assert not continued(replace(waived, version="3"), waived, "2", 7).rollout.waived


@pytest.mark.parametrize(
    ("condition", "held_at"), [({"error_rate_max": 0.1}, Stage.TRYING), ({"requests_min": 20}, Stage.PASSED)]
)
def test_a_single_site_ends_only_with_enough_requests(condition, held_at):
    site = part(FIRST)
    stages = []
    for now, requests in ((0, 0), (10, 19), (11, 20)):
        while site.step(replace(TERMS, **condition), {}, LocalVersion("ready", tried=RequestCounts(requests)), now):
            pass
        stages.append((site.state.stage, site.trial.is_held))
    assert stages == [(Stage.TRYING, False), (held_at, True), (Stage.ENDED, False)]


def test_a_site_follows_an_ended_rollout_without_measurements_although_the_wave_before_is_gone():
    site = part(LAST)
    others = peers(LAST, dict.fromkeys(SITES, Stage.ENDED), dict.fromkeys(SITES[1:10], "away"))
    site.step(replace(TERMS, accuracy_min=0.9, holdout="rows"), others, replace(READY, why_no_accuracy="no rows"), 0)
    assert site.serves_new
