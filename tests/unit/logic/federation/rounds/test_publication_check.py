"""A model is held back on clear evidence only, and what cannot be judged does not pass."""

from dataclasses import replace
from random import Random

import pytest

from agent.features.privacy.logic.budget.noisy_counts import noisy_evaluation
from agent.features.privacy.logic.budget.plan import metrics_noise
from agent.features.privacy.logic.protections import PrivacyProtections
from agent.logic.bundles.answer_checks import HELD_OUT, SOME_HELD_OUT
from agent.logic.federation.rounds.publication_check import (
    Measurement,
    check_learning,
    check_served,
    check_start,
    compare,
    explain_hold,
    explain_untrained,
    find_restart,
    ignores_input,
    is_only_noise,
    refuses_more_rows,
)
from agent.logic.federation.state.job_register_transitions import (
    NO_CYCLE,
    ModelCheck,
    ServedVersion,
    evaluation,
    unbegun,
)
from agent.logic.federation.state.metric_averaging import combine_metrics
from agent.logic.training.built_in_metrics import metrics_from, with_histogram
from agent.logic.training.job_spec_fields import terms_digest
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.mesh_calls import MetricCounts
from agent.wire.training_work import WorkTotals

JOB = Job("risk-00000001", "code", "visits", (), 5, 1, 32, 0.1, 0, 1, 120.0, "risk", ())
PRIVATE = replace(JOB, privacy=Privacy(epsilon=3.0))


def of(holdout=500, **metrics):
    return (*metrics.items(), ("holdout", holdout))


@pytest.mark.parametrize(
    ("job", "start", "result", "wanted"),
    [
        (JOB, of(accuracy=0.9), of(accuracy=0.8), "failed"),
        (JOB, of(accuracy=0.9), of(accuracy=0.88), "passed"),
        (JOB, of(10, accuracy=0.9), of(10, accuracy=0.7), "failed"),
        (JOB, of(10, accuracy=0.85), of(10, accuracy=0.8), "not_measured"),
        (JOB, of(accuracy=0.9), (), "not_measured"),
        (JOB, of(mse=2.0), of(mse=3.0), "failed"),
        (JOB, of(mse=2.0), of(mse=2.1), "passed"),
        (JOB, of(dice=0.9), of(dice=0.2), "not_measured"),
        (replace(JOB, best="dice"), of(dice=0.9), of(dice=0.2), "failed"),
        (replace(JOB, best="-wer"), of(wer=0.9), of(wer=0.2), "passed"),
        (JOB, of(accuracy=0.95, f1=0.0, chance=0.95), of(accuracy=0.85, f1=0.4, chance=0.8), "passed"),
        (JOB, of(accuracy=0.97, f1=0.7, chance=0.9), of(accuracy=0.95, f1=0.0, chance=0.95), "failed"),
        (
            replace(PRIVATE, rounds=2),
            of(235, accuracy=0.91, auc=0.98, f1=0.88, sites=2),
            of(235, accuracy=0.78, auc=0.55, f1=0.06, sites=2),
            "failed",
        ),
        (
            replace(PRIVATE, rounds=2),
            of(300, accuracy=0.8867, auc=0.967, f1=0.39, sites=1),
            of(300, accuracy=0.9267, auc=0.5926, f1=0.3125, sites=1),
            "failed",
        ),
        (
            JOB,
            of(200, accuracy=0.8, auc=0.9, chance=0.97),
            of(200, accuracy=0.97, auc=0.6, chance=0.97),
            "not_measured",
        ),
        (JOB, of(25, mse=2.0), of(25, mse=3.4), "failed"),
        (PRIVATE, of(60, accuracy=0.9), of(60, accuracy=0.6), "failed"),
        (PRIVATE, of(accuracy=0.9), of(accuracy=0.6), "failed"),
    ],
)
def test_only_a_clear_or_far_loss_fails(job, start, result, wanted):
    assert compare(job, start, result, PrivacyProtections().metrics_noise(job)).result == wanted


@pytest.mark.parametrize(("accuracy", "wanted"), [(0.9, "passed"), (0.8, "failed")])
def test_a_site_that_joins_late_with_hard_rows_does_not_count(accuracy, wanted):
    start = Measurement(of(accuracy=0.9), {b"a": of(accuracy=0.9)})
    result = Measurement(of(1000, accuracy=0.6), {b"a": of(accuracy=accuracy), b"b": of(accuracy=0.3)})
    assert check_start(JOB, start, result, (), 0.0).result == wanted


@pytest.mark.parametrize(("accuracy", "wanted"), [(0.83, "not_measured"), (0.5, "failed")])
def test_sums_over_other_sites_never_pass(accuracy, wanted):
    result = Measurement(of(900, accuracy=accuracy))
    assert check_start(JOB, Measurement(of(accuracy=0.9)), result, (), 0.0).result == wanted


def test_the_earlier_jobs_metrics_count_only_for_an_altered_start():
    measured = Measurement(of(accuracy=0.6)), Measurement(of(accuracy=0.7))
    altered = replace(JOB, is_start_altered=True)
    assert check_start(JOB, *measured, of(accuracy=0.9), 0.0).result == "passed"
    assert check_start(altered, *measured, of(accuracy=0.9), 0.0).result == "failed"
    assert check_start(altered, *measured, (), 0.0).result == "not_measured"


def test_the_author_can_publish_a_worse_model_and_older_sites_agree_on_the_terms():
    anyway = replace(JOB, publish_if_worse=True, is_start_altered=True)
    assert "publish_if_worse = true" in explain_hold(JOB, ModelCheck("failed", ""), is_noise=False)
    assert not explain_hold(anyway, ModelCheck("failed", ""), is_noise=True)
    assert terms_digest(anyway) == terms_digest(JOB)


@pytest.mark.parametrize(
    ("job", "reaction", "result", "wanted"),
    [
        (PRIVATE, "constant", (), True),
        (PRIVATE, "constant", of(60, accuracy=0.9, auc=0.9, f1=0.5), True),
        (PRIVATE, "faint", of(300, accuracy=0.9267, auc=0.5926, f1=0.3125), True),
        (PRIVATE, "faint", of(60, accuracy=0.9, auc=0.9, f1=0.5), False),
        (PRIVATE, "", of(accuracy=0.9, auc=0.5, f1=0.0), False),
        (JOB, "faint", of(mse=2.0), False),
        (JOB, "faint", of(50_000, auc=0.6), False),
        (JOB, "constant", of(accuracy=0.9, chance=0.3), False),
    ],
)
def test_a_model_counts_as_constant_only_if_its_metrics_allow_that(job, reaction, result, wanted):
    assert ignores_input(job, reaction, result, PrivacyProtections().metrics_noise(job)) == wanted


def test_the_author_can_publish_a_constant_model():
    assert "hardly depend on the input" in explain_hold(JOB, None, is_noise=False, is_constant=True)
    assert not explain_hold(replace(JOB, publish_if_worse=True), None, is_noise=False, is_constant=True)


@pytest.mark.parametrize(("accuracy", "wanted"), [(0.5, b"best"), (0.89, None)])
def test_a_cycle_starts_from_the_published_round_if_the_last_one_is_clearly_worse(accuracy, wanted):
    best = evaluation(1, b"best", of(accuracy=0.9))
    value = replace(unbegun(JOB, b"me"), best=best, final=evaluation(3, b"last", of(accuracy=accuracy)))
    assert find_restart(replace(JOB, patience=1), value, 0.0) == wanted


@pytest.mark.parametrize(
    ("job", "result", "is_held"),
    [
        (JOB, of(accuracy=0.12, chance=0.5), True),
        (JOB, of(accuracy=0.9, chance=0.5), False),
        (JOB, of(9, accuracy=0.9, chance=0.5), False),
        (PRIVATE, of(3000, accuracy=0.12, f1=0.1, auc=0.05), True),
        (PRIVATE, of(30, accuracy=0.4, f1=0.4, auc=0.4), False),
        (replace(JOB, publish_if_worse=True), of(accuracy=0.12, chance=0.5), False),
    ],
)
def test_a_model_that_fails_the_check_of_learning_is_held_back(job, result, is_held):
    learning = check_learning(job, evaluation(1, b"p", result), PrivacyProtections().metrics_noise(job))
    assert ("no better than guessing" in explain_hold(job, None, is_noise=False, learning=learning)) == is_held


def served(metrics, **keys):
    return ServedVersion(replace(JOB, id="risk-00000000", **keys), metrics)


@pytest.mark.parametrize(
    ("version", "result", "wanted"),
    [
        (served(of(accuracy=0.9), code=b"other"), of(accuracy=0.8), "failed"),
        (served(of(accuracy=0.9)), of(accuracy=0.89), "passed"),
        (served(of(accuracy=0.9)), of(900, accuracy=0.83), "not_measured"),
        (served(of(accuracy=0.9)), of(900, accuracy=0.6), "failed"),
        (served(of(180, accuracy=1.0, auc=1.0, f1=1.0)), of(196, accuracy=0.84, auc=0.89, f1=0.79), "failed"),
        (served(of(15, accuracy=1.0)), of(15, accuracy=0.8), "failed"),
        (served(of(15, accuracy=1.0)), of(15, accuracy=0.93), "passed"),
        (served(of(25, mse=2.0)), of(25, mse=3.4), "failed"),
        (served(of(accuracy=0.95, f1=0.0, chance=0.95)), of(900, accuracy=0.84, f1=0.4, chance=0.8), "not_measured"),
        (served(of(loss=1.0)), of(loss=2.0), "failed"),
        (served(of(loss=1.0), code=b"other"), of(loss=2.0), "not_measured"),
        (served(of(accuracy=0.9), dataset="other"), of(accuracy=0.6), "not_measured"),
        (replace(served(of(accuracy=0.9)), is_compared_by_rollout=True), of(accuracy=0.6), "not_measured"),
        (ServedVersion(), of(accuracy=0.6), "not_measured"),
    ],
)
def test_a_model_is_compared_with_the_served_version_where_their_metrics_mean_the_same(version, result, wanted):
    check = check_served(JOB, version, result, 0.0)
    assert check.result == wanted
    assert ("worse than the served" in explain_hold(JOB, None, is_noise=False, served=check)) == (wanted == "failed")


@pytest.mark.parametrize(
    ("version", "result", "is_held"),
    [
        (served(()), of(accuracy=0.9), True),
        (served(()), (), False),
        (served((), dataset="other"), of(accuracy=0.9), False),
        (replace(served(()), is_compared_by_rollout=True), of(accuracy=0.9), False),
        (ServedVersion(), of(accuracy=0.9), False),
    ],
)
def test_a_model_is_held_back_if_only_the_served_versions_metrics_are_missing(version, result, is_held):
    check = check_served(JOB, version, result, 0.0)
    assert check.result == "not_measured"
    assert ("lacks the metrics" in explain_hold(JOB, None, is_noise=False, served=check)) == is_held


def test_a_model_that_refuses_rows_replaces_only_one_that_does_so_too():
    assert refuses_more_rows(SOME_HELD_OUT, None)
    assert refuses_more_rows(SOME_HELD_OUT, ServedVersion())
    assert refuses_more_rows(SOME_HELD_OUT, served(of()))
    assert not refuses_more_rows(SOME_HELD_OUT, ServedVersion(JOB, rows=SOME_HELD_OUT))
    assert not refuses_more_rows(HELD_OUT, served(of()))
    assert "no prediction" in explain_hold(JOB, None, is_noise=False, loses_rows=True)


@pytest.mark.parametrize(("start", "wanted"), [("passed", None), ("not_measured", b"served")])
def test_a_cycle_goes_on_from_a_model_that_still_guesses_if_it_is_no_worse_than_its_start(start, wanted):
    value = replace(
        unbegun(JOB, b"me"),
        reason=explain_hold(JOB, None, is_noise=False, learning=ModelCheck("failed", "")),
        final=replace(evaluation(3, b"last", of(accuracy=0.5)), start_check=ModelCheck(start, "")),
        cycle=replace(NO_CYCLE, fallback=b"served"),
    )
    assert find_restart(JOB, value, 0.0) == wanted


def count_holds(held_out, working):
    """Return how many of 200 jobs at one site count as noise."""
    counts = with_histogram(MetricCounts(working, 0.0, 0.0, *[(working, 0)] * 3), {2 << 15: working})
    noise = metrics_noise(PRIVATE)
    rng = Random(0)
    holds = 0
    for _ in range(200):
        replies = [noisy_evaluation(counts, held_out, noise, rng) for _ in range(PRIVATE.rounds + 1)]
        *rounds, last = [
            combine_metrics([(9 * held_out, dict(reply.metrics), False)], metrics_from(reply.counts))
            for reply in replies
        ]
        holds += is_only_noise(PRIVATE, Measurement(last.metrics, {b"a": replies[-1].metrics}), rounds, noise)
    return holds


def test_noisy_counts_tell_code_that_always_fails_from_code_that_works():
    assert count_holds(200, working=0) >= 195
    assert count_holds(200, working=200) == 0
    assert count_holds(30, working=30) == 0


def test_code_that_always_fails_is_mostly_noticed_at_a_small_site():
    assert count_holds(90, working=0) >= 150
    assert count_holds(90, working=90) == 0


def evaluate_noisily(rng, *, is_constant):
    """Return the metrics of 200 rows, of which 70 have the second class."""
    found = 0 if is_constant else 70
    counts = MetricCounts(200, 0.0, 0.0, (130, 70), (200 - found, found), (130, found))
    score = 0 if is_constant else (1 << 15) - 1
    reply = noisy_evaluation(
        with_histogram(counts, {2 << 15: 130, (3 << 15) + score: 70}), 200, metrics_noise(PRIVATE), rng
    )
    return combine_metrics([(1800, dict(reply.metrics), False)], metrics_from(reply.counts)).metrics


def test_noise_hides_no_constant_model_and_holds_back_few_good_ones():
    rng = Random(0)
    holds = {True: 0, False: 0}
    for is_constant in [True, False] * 200:
        start = evaluate_noisily(rng, is_constant=False)
        holds[is_constant] += (
            compare(PRIVATE, start, evaluate_noisily(rng, is_constant=is_constant), metrics_noise(PRIVATE)).result
            == "failed"
        )
    assert holds[True] == 200
    assert holds[False] <= 30


def test_a_language_model_without_a_token_or_a_loss_is_held_back():
    own = replace(JOB, recipe="causal-lm")
    shared = replace(own, dataset="shared:chats", shared_data=bytes(32))
    assert "no token" in explain_hold(
        shared, None, is_noise=False, untrained=explain_untrained(shared, WorkTotals(), of(loss=2.0))
    )
    assert "held-out" in explain_untrained(shared, WorkTotals(tokens=9), of())
    assert not explain_untrained(shared, WorkTotals(tokens=9), of(loss=2.0))
    assert not explain_untrained(own, WorkTotals(), of(loss=2.0)), "under a floor, sites do not tell their tokens"
    assert not explain_untrained(JOB, WorkTotals(), ()), "own code need not evaluate"
