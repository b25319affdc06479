"""The loss account with a real store. Version N of the model calls numbers above N high, and version 200 is served."""

from dataclasses import replace

import pytest
from sklearn.metrics import balanced_accuracy_score

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.decision import ON_A_LEAD
from agent.features.learning.logic.learning_messages import Candidate, LossBudget
from agent.features.learning.logic.sampling import DAY_S
from agent.foundation.errors import Busy, UsageError
from agent.wire.membership_records import Comparison
from tests.unit.features.learning.workers.test_monitor import COMPARING, IDLE, Rig, traffic

SWITCHED = replace(IDLE, budget=LossBudget("m", first="100", served="200", points=0.5))
AT_FIRST = replace(COMPARING, budget=LossBudget("m", first="200", served="200", points=0.5))
PAUSE_S = 60


@pytest.fixture
def rig(tmp_path):
    made = Rig(tmp_path)
    yield made
    made.store.close()


async def settle(rig):
    await rig.send(pause_s=PAUSE_S)
    await rig.send(pause_s=PAUSE_S)
    return rig.monitor.status()["account"]


async def live(rig, days, high_from=100):
    """Each day, 50 requests get their labels."""
    for _ in range(days):
        rig.follow(after_s=DAY_S)
        await rig.feed_back(traffic(50, seed=int(rig.later_s)), high_from, at=wall_s() + rig.later_s)
    return await settle(rig)


async def test_the_loss_is_that_of_scikit_learn_and_spends_the_budget_after_a_week(rig):
    rig.follow(SWITCHED)
    account = await live(rig, 4)
    samples = [*rig.store.labelled()]
    points = 100 * (1 - balanced_accuracy_score(*zip(*((row.label, row.answer) for row in samples), strict=True)))
    assert (account["labels"], account["gain"]) == (200, pytest.approx(-points))
    assert account["loss"] == pytest.approx(points * 4 / 365)
    assert not account["is_spent"]
    assert (await live(rig, 5)).items() >= {"is_spent": True, "must_return": True, "obstacle": ""}.items()


async def test_a_restart_asks_the_first_model_nothing_again(rig):
    rig.follow(SWITCHED)
    account = await live(rig, 9)
    rig.failure = Busy("no room")
    rig.restart(SWITCHED)
    assert await settle(rig) == account


async def test_corrected_labels_correct_the_account(rig):
    rig.follow(SWITCHED)
    assert (await live(rig, 9))["must_return"]
    rig.label(200, [*rig.store.labelled()], "application")
    account = await settle(rig)
    assert (account["loss"], account["must_return"]) == (0, False)
    assert account["gain"] > 0


async def test_a_full_data_set_keeps_the_losses_of_evicted_samples_until_all_is_forgotten(rig):
    rig.follow(SWITCHED)
    account = await live(rig, 9)
    rig.collector.terms = replace(rig.collector.terms, samples_max=120)
    rig.collector.tidy(wall_s())
    assert rig.store.count <= 120
    rig.follow(after_s=1)
    rig.restart(SWITCHED)
    assert (await settle(rig))["loss"] == pytest.approx(account["loss"])
    rig.collector.forget([*rig.store.samples()])
    assert (await settle(rig)).items() >= {"labels": 0, "loss": 0}.items()
    assert rig.store.first_answers() == {}


async def test_days_whose_labels_gave_way_unanswered_do_not_count_as_well(rig):
    rig.follow(SWITCHED)
    rig.collector.terms = replace(rig.collector.terms, samples_max=120)
    rig.failure = Busy("no room")
    await live(rig, 9)
    rig.failure = None
    rig.restart(SWITCHED)
    assert "drops labels before the first model responds" in (await settle(rig))["obstacle"]


async def test_another_first_model_opens_another_account(rig):
    rig.follow(SWITCHED)
    await live(rig, 9)
    rig.follow(replace(IDLE, budget=AT_FIRST.budget), after_s=DAY_S)
    assert (await settle(rig)).items() >= {"first": "200", "labels": 0, "is_spent": False}.items()


@pytest.mark.parametrize(("failure", "obstacle"), [(Busy("no room"), "not loaded"), (UsageError("x"), "fails on")])
async def test_an_account_that_cannot_be_kept_says_so(rig, failure, obstacle):
    rig.follow(SWITCHED)
    rig.ask = rig.replay = fail_with(failure)
    account = await live(rig, 3)
    assert obstacle in account["obstacle"]
    assert not rig.monitor._account.is_lead_enough


def fail_with(error):
    async def fail(*_):
        raise error

    return fail


@pytest.mark.parametrize(("watched", "reason"), [(AT_FIRST, ON_A_LEAD), (COMPARING, "")])
async def test_a_small_lead_is_enough_only_with_a_budget(rig, watched, reason):
    rig.follow(replace(watched, candidate=replace(watched.candidate, version="140", metric="accuracy")))
    await rig.feed_back([value + 0.5 for value in range(300)], high_from=168)
    await settle(rig)
    report = await rig.send()
    assert (report["wins"], report["losses"]) == (32, 28)
    assert (report["verdict"], report["reason"]) == (Comparison.BETTER if reason else Comparison.RUNNING, reason)


async def test_a_lead_is_not_enough_without_labels_that_stand_for_the_traffic(rig):
    rig.follow(AT_FIRST)
    for seed in range(3):
        await rig.send(*traffic(200, seed))
        rig.label(147)
    assert "fewer than 100" in (await settle(rig))["obstacle"]
    assert (await rig.send())["reason"] != ON_A_LEAD


async def test_an_account_that_reaches_back_for_a_part_of_the_year_has_that_part_of_the_budget(rig):
    rig.collector.terms = replace(rig.collector.terms, labelled_days=73)
    rig.follow(SWITCHED)
    account = await live(rig, 4)
    assert account["loss"] < SWITCHED.budget.points
    assert (account["budget"], account["must_return"]) == (pytest.approx(SWITCHED.budget.points / 5), True)


async def switch_on_a_lead(rig):
    """Leave version 200 for 140."""
    rig.follow(replace(AT_FIRST, candidate=replace(AT_FIRST.candidate, version="140", metric="accuracy")))
    await rig.feed_back([value + 0.5 for value in range(300)], high_from=168)
    await settle(rig)
    assert (await rig.send())["reason"] == ON_A_LEAD
    previous = Candidate("m", "200", "140", "back", is_previous=True)
    rig.follow(replace(IDLE, serving="m:140", previous=previous, budget=replace(AT_FIRST.budget, served="140")))


def reasons(rig):
    return [report["reason"] for report in rig.monitor.status()["comparisons"]]


@pytest.mark.parametrize("days", [0, 15])
async def test_both_versions_say_once_that_the_budget_made_the_site_return(rig, monkeypatch, days):
    await switch_on_a_lead(rig)
    rig.follow(after_s=days * DAY_S)
    account = rig.monitor._account.status()
    for must_return in (True, False):  # more labels may lower the loss before the site has returned
        monkeypatch.setattr(rig.monitor._account, "status", lambda due=must_return: account | {"must_return": due})
        rig.follow()
    rig.follow(replace(rig.watched, previous=None))
    assert "returned" not in str(reasons(rig))
    for _ in range(2):
        rig.restart(replace(IDLE, budget=AT_FIRST.budget))
    text = "the site has returned from version 140 to version 200, because the loss budget of 0.5 points was spent"
    assert reasons(rig)[0] == f"{ON_A_LEAD}; {text}"
    assert reasons(rig)[1].count(text) == 1


async def test_a_return_on_proof_names_that_reason(rig):
    await switch_on_a_lead(rig)
    await rig.feed_back(traffic(200, 1), high_from=200)
    await settle(rig)
    rig.follow(IDLE)
    assert ["because version 200 proved better" in reason for reason in reasons(rig)] == [True, True]


async def test_a_rollback_by_an_admin_is_not_put_down_to_the_budget(rig):
    await switch_on_a_lead(rig)
    rig.follow(IDLE)
    assert reasons(rig) == [ON_A_LEAD, ""]
