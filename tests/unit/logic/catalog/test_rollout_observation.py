"""Only the time in which a site runs counts as observation."""

from dataclasses import replace

from agent.logic.catalog.rollout import LocalVersion, SiteRollout
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.upgrades.release_rollout import ReleaseRollout
from agent.wire.membership_records import Stage
from tests.unit.logic.catalog.test_rollout import FIRST, ID, READY, TERMS, VERSION, part, peers

LONG = replace(TERMS, observe_s=100.0, error_rate_max=1.0)


def run(site, times, terms=LONG, here=READY):
    for now in times:
        site.step(terms, peers(FIRST), here, now)
    return site.state.stage


def restart(site, kind=SiteRollout):
    return kind(FIRST, ID, VERSION, replace(site.state, observation=site.to_store))


def test_time_in_which_the_process_was_frozen_does_not_count():
    site = part(FIRST, Stage.TRYING)
    assert run(site, [0, 10, *range(1000, 1090, 10)]) is Stage.TRYING
    assert run(site, [1090]) is Stage.PASSED


def test_the_time_before_a_restart_counts():
    site = part(FIRST, Stage.TRYING)
    run(site, range(0, 70, 10))
    site = restart(site)
    run(site, [990], here=LocalVersion("loading"))
    assert run(site, range(1000, 1040, 10)) is Stage.TRYING
    assert run(site, [1040]) is Stage.PASSED


def test_errors_before_a_restart_count():
    site = part(FIRST, Stage.TRYING)
    terms = replace(LONG, error_rate_max=0.1)
    for expected in (Stage.TRYING, Stage.FAILED):
        run(site, [0], terms)
        assert run(site, [10], terms, LocalVersion("ready", tried=RequestCounts(2, 2))) is expected
        site = restart(site)


def test_an_error_counts_although_the_version_is_down_when_it_is_reported():
    site = part(FIRST, Stage.TRYING)
    run(site, [0], TERMS)
    run(site, [1], TERMS, LocalVersion("loading"))
    assert run(site, [2], TERMS, LocalVersion("loading", tried=RequestCounts(1, 1))) is Stage.FAILED


def test_the_short_runs_of_an_agent_that_keeps_crashing_do_not_add_up():
    site = part(FIRST, Stage.TRYING)
    for _ in range(3):
        site = restart(site, ReleaseRollout)
        assert run(site, range(0, 70, 10)) is Stage.TRYING
