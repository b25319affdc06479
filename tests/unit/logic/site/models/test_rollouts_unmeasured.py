"""A rollout at six sites with conditions that few or none of them can measure, and with sites that were off."""

from dataclasses import replace

import pytest

from agent.daemon.models.rollout_status import AdminRollouts
from agent.logic.catalog.rollout import SiteRollout, with_waiver
from agent.logic.catalog.rollout_checks import BOUNDS_S, RequestCounts
from agent.logic.catalog.rollout_conditions import NO_CONDITIONS
from agent.logic.catalog.rollout_observation import NO_OBSERVATION
from agent.logic.site.models.rollouts import Rollouts
from agent.logic.site.site_events_and_effects import DrainRequested, LoadMeasured, ModelFailed, Reconfigured
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import TRIALS_PER_RECORD_MAX
from agent.wire.membership_records import RolloutProgress, Stage
from tests.unit.logic.site.models.test_rollouts import NEW, TERMS, Six, default
from tests.unit.logic.site.sites_of_one_cluster import deployment, model, remembered

QUICK = replace(TERMS, observe_s=4.0)
ACCURATE = replace(QUICK, accuracy_min=0.9, holdout="rows", target="ill")


def forbid(nodes, why="no data set"):
    for node in nodes:
        node.site.site_models.find_accuracy_obstacle = lambda *_: why


def results(node):
    (row,) = AdminRollouts(node.site).rollouts("m")
    return {check["condition"]: (check["result"], check["sites"]) for check in row["checks"]}


def alerts(six):
    findings = [finding for node in six.nodes for finding in AdminRollouts(node.site).check_holds()]
    return [finding for finding in findings if finding.scope == "site"]


def answered(requests):
    return RequestCounts(requests, 0, (requests, *[0] * len(BOUNDS_S)))


def ordered(six):
    six.begin(replace(QUICK, is_paused=True))
    six.world.run(2)
    return six.in_order()


@pytest.mark.parametrize("is_known_early", [True, False])
def test_a_version_whose_accuracy_no_site_measures_answers_nowhere_until_an_admin_lets_it(is_known_early):
    six = Six()
    six.world.skips_accuracy = "no data set"
    forbid(six.nodes if is_known_early else ())
    six.begin(ACCURATE)
    for _ in range(30):
        six.world.run(0.5)
        assert six.answering("1") == 6
    (alert,) = alerts(six)
    assert alert.evidence.endswith("no site has measured accuracy_min, and this one cannot: no data set")
    assert "atoll rollout resume m --unmeasured" in alert.remedy
    six.submit(with_waiver(replace(deployment("2"), rollout=ACCURATE), "2", "1"))
    six.world.run(3)
    assert six.answering("2") == 1, "it still goes wave by wave"
    six.world.run(20)
    assert six.stages() == ["ENDED"] * 6
    assert results(six.nodes[0]) == {"accuracy_min": ("not_measured", 0), "error_rate_max": ("not_measured", 0)}
    assert not alerts(six)


def test_the_last_site_goes_first_when_its_operator_allows_the_test():
    six = Six()
    first, *_, last = ordered(six)
    forbid(six.nodes)
    six.begin(ACCURATE)
    six.world.run(5)
    forbid([last], "")
    six.world.feed(last, Reconfigured(last.site.settings, frozenset()))
    for _ in range(40):
        if default(first) == "1":
            six.world.run(0.5)
    assert (default(first), default(last), six.answering("2")) == ("2", "2", 2)
    assert AdminRollouts(first.site).rollouts("m")[0]["late"] == []
    six.world.run(25)
    assert six.stages() == ["ENDED"] * 6
    assert results(first)["accuracy_min"] == ("passed", 1)


def test_a_replica_that_has_passed_may_move_to_a_site_that_cannot_measure():
    six = Six()
    six.submit(replace(deployment("2"), replicas=1, rollout=ACCURATE))
    six.world.run(15)
    (holder,) = (node for node in six.nodes if node.stage("2") == "ready")
    others = [node for node in six.nodes if node is not holder]
    forbid(others)
    six.world.feed(holder, DrainRequested(True))
    six.world.run(20)
    assert {default(node) for node in others} == {"2"}
    assert not alerts(six)


def test_a_failed_test_is_named_at_all_sites():
    six = Six()
    six.begin(ACCURATE)
    six.world.run(2)
    six.world.feed(six.in_order()[0], ModelFailed(NEW, "its accuracy on 9 held-out rows of 'rows' is too low"))
    six.world.run(3)
    assert {results(node)["accuracy_min"] for node in six.nodes} == {("failed", 1)}


def test_a_latency_limit_holds_an_idle_first_wave_until_one_busy_site_has_measured_it():
    six = Six()
    busy = ordered(six)[4:]
    six.begin(replace(QUICK, p99_ms_max=50.0))
    six.world.run(20)
    assert six.stages() == ["TRYING", *["WAITING"] * 5]
    assert "p99_ms_max (it takes 100 requests at one site)" in alerts(six)[0].evidence
    for requests in range(100, 120):
        for node in busy:
            six.world.feed(node, LoadMeasured(0.1, {}, {model_key("m", "1"): answered(requests)}))
        six.world.run(1)
    assert six.stages() == ["TRYING", *["WAITING"] * 3, "TRYING", "WAITING"]
    six.measure(busy[0], answered(100))
    six.world.run(20)
    assert six.stages() == ["ENDED"] * 6
    assert results(busy[1]) == {"p99_ms_max": ("passed", 1), "error_rate_max": ("passed", 1)}


@pytest.mark.parametrize(("run_s", "serving"), [(2, 1), (25, 6)])
def test_an_upgrade_takes_back_no_version_that_an_older_release_serves_unmeasured(run_s, serving):
    six = Six()
    six.begin(ACCURATE)
    six.world.run(run_s)
    for at, node in enumerate(six.nodes):
        stored = remembered(node)
        rollouts = {
            model: (id_, replace(state, observation=NO_OBSERVATION)) for model, (id_, state) in stored.rollouts.items()
        }
        six.world.skips_accuracy = "no data set"
        six.nodes[at] = six.world.add(stored=replace(stored, rollouts=rollouts), again=node)
    six.world.run(15)
    assert six.answering("2") >= serving
    assert results(six.nodes[0])["accuracy_min"] == ("not_measured", 0)


def test_a_site_that_was_off_during_its_observation_takes_the_result_of_the_others():
    six = Six()
    six.begin(replace(TERMS, waves=(100.0,)))
    six.world.run(5)
    shop = six.nodes.pop()
    six.world.down.add(shop.site.me)
    six.world.run(40)
    six.world.down.clear()
    six.nodes.append(six.world.add(stored=remembered(shop), again=shop))
    six.world.run(8)
    assert six.stages() == ["ENDED"] * 6


@pytest.mark.parametrize("hangs", [True, False])
def test_a_version_whose_requests_all_wait_or_are_invalid_does_not_pass(hangs):
    six = Six()
    first, *_ = ordered(six)
    six.begin(QUICK)
    six.world.run(3)
    key = model_key("m", "2")
    waiting = LoadMeasured(0.1, {}, failing=frozenset({(first.site.me, key)}))
    six.world.feed(first, waiting if hangs else LoadMeasured(0.1, {}, {key: RequestCounts(invalid=20)}))
    six.world.run(20)
    assert sorted(six.stages()) == ["TRYING", *["WAITING"] * 5]
    six.world.feed(first, LoadMeasured(0.1, {}, {key: answered(3)}))
    six.world.run(30)
    assert six.stages() == ["ENDED"] * 6


def test_sites_without_room_to_announce_an_ended_rollout_are_not_shown_as_late(monkeypatch):
    six = Six()
    six.begin(QUICK)
    six.world.run(30)
    failures = tuple(RolloutProgress(bytes([number] * 8), Stage.FAILED) for number in range(TRIALS_PER_RECORD_MAX))
    monkeypatch.setattr(Rollouts, "trials", lambda _: failures)
    for node in six.nodes:
        six.world.feed(node, Reconfigured(node.site.settings, frozenset()))
    six.world.run(10)
    site = six.nodes[0].site
    assert {member.record.trials for member in site.swim.members().values()} == {failures}
    (row,) = AdminRollouts(site).rollouts("m")
    assert {peer["stage"] for wave in row["waves"] for peer in wave} == {"ended"}


def roll_out_others(six, count):
    for name in "abcdefgh"[:count]:
        versions = model("1", name), model("3", name)
        for node in six.nodes:
            node.site.held |= {version.manifest for version in versions}
        six.world.submit(six.nodes[0], *versions, replace(deployment("3", name), rollout=QUICK))
    six.world.run(30)


@pytest.mark.parametrize("refused", [{"3"}, set()])
def test_six_failed_or_ended_rollouts_do_not_block_the_next(refused):
    six = Six()
    for node in six.nodes:
        node.refuses |= refused
    roll_out_others(six, TRIALS_PER_RECORD_MAX)
    six.begin(QUICK)
    six.world.run(25)
    assert six.stages() == ["ENDED"] * 6


def test_a_site_that_is_unable_does_not_enlarge_the_first_wave():
    six = Six()
    *_, fifth, sixth = ordered(six)
    for node in (fifth, sixth):
        node.site.site_blobs.rollouts._state = lambda *_: ("unable", "it lacks the upstream")
    six.begin(replace(TERMS, attempt=2, waves=(50.0,)))
    six.world.run(10)
    assert six.stages() == ["TRYING", "TRYING", "WAITING", "WAITING", "UNABLE", "UNABLE"]


def test_the_pass_of_an_older_site_is_no_measurement(monkeypatch):
    six = Six()
    older, *upgraded = ordered(six)
    as_planned = SiteRollout._as_planned
    find_missing = SiteRollout._find_missing
    monkeypatch.setattr(Rollouts, "_is_older", lambda _, site: site == older.site.me)

    def find_missing_unless_older(part, *given):
        return NO_CONDITIONS if part.me == older.site.me else find_missing(part, *given)

    def as_planned_unless_older(part, peers):
        return peers if part.me == older.site.me else as_planned(part, peers)

    monkeypatch.setattr(SiteRollout, "_find_missing", find_missing_unless_older)
    monkeypatch.setattr(SiteRollout, "_as_planned", as_planned_unless_older)
    forbid(six.nodes)
    six.begin(ACCURATE)
    six.world.run(20)
    assert six.stages() == ["ENDED", *["UNABLE"] * 5]
    (row,) = AdminRollouts(upgraded[0].site).rollouts("m")
    assert (row["established"], row["is_held"], len(alerts(six))) == ("1", True, 1)
    six.submit(with_waiver(replace(deployment("2"), rollout=ACCURATE), "2", "1"))
    six.world.run(25)
    assert six.stages() == ["ENDED"] * 6


def test_counts_are_exact_for_this_site_and_for_all_after_the_end():
    def shown_at(node):
        return AdminRollouts(node.site).rollouts("m")[0]["waves"][0][0]["requests"]

    six = Six()
    first, second, *_ = ordered(six)
    six.begin(QUICK)
    six.world.run(3)
    six.measure(first, answered(27))
    six.world.run(2)
    assert (shown_at(first), shown_at(second)) == (27, 16)
    six.world.run(25)
    assert shown_at(second) == 27
