"""The drift test on made-up hours."""

from random import Random

from agent.features.learning.logic.drift import HISTORY_MAX, WINDOW_S, Drift


def alarms(drift, means, answers=100):
    """Feed one hour for each mean; returns whether there is an alarm after each."""
    rng, found = Random(1), []
    for mean in means:
        drift.observe(mean + rng.gauss(0, 0.01), drift.hour * WINDOW_S, answers)
        drift.advance((drift.hour + 1) * WINDOW_S)
        found.append(bool(drift.since_s))
    return found


def test_a_lasting_change_alarms_in_three_hours_and_the_alarm_ends_after_it():
    for changed in (0.6, 0.99):
        drift = Drift()
        assert not any(alarms(drift, [0.8] * 200 + [changed] * 2 + [0.8] * 30))
        assert alarms(drift, [changed] * 800) == [False] * 2 + [True] * 798
        assert not alarms(drift, [0.8] * 24)[-1]
        assert len(drift.history) == HISTORY_MAX


def test_weekends_like_that_of_the_first_week_raise_no_alarm():
    drift, week = Drift(), [0.5] * 24 + [0.8] * 120 + [0.5] * 24
    assert not any(alarms(drift, week * 10))
    assert alarms(drift, [0.1] * 24)[-1]


def test_a_new_version_ends_the_alarm_and_is_tested_after_a_day():
    drift = Drift()
    assert alarms(drift, [0.8] * 168 + [0.5] * 3)[-1]
    drift.serves("2")
    assert not any(alarms(drift, [0.9] * 24))
    assert alarms(drift, [0.7] * 3)[-1]


def test_hours_with_few_answers_are_joined():
    drift = Drift()
    alarms(drift, [0.8] * 20, answers=2)
    assert len(drift.reference) == 2


def test_a_model_that_changes_every_day_or_every_six_days_is_watched():
    for hours in (24, 144):
        drift = Drift()
        for version in range(300 // hours):
            drift.serves(str(version))
            assert not any(alarms(drift, [0.7 + version % 2 / 5] * hours))
        drift.serves("last")
        assert alarms(drift, [0.8] * 5 + [0.6] * 3) == [False] * 7 + [True]
