"""``agent.daemon.jobs.metrics``: what people are told of a job's metrics."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from agent.daemon.jobs.metrics import (
    by_site,
    find_better_round,
    newest,
    newest_unreliable,
    of_round,
    outcome,
    underway,
    unreliable,
)
from agent.features.privacy.logic.protections import PrivacyProtections
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.federation.state.history import CommittedRound
from agent.logic.federation.state.job_register_transitions import (
    Contribution,
    Contributions,
    JobValue,
    better,
    evaluation,
)
from agent.wire.answers.jobs import MeasuredRound
from agent.wire.catalog_documents import Job, Privacy

ROME, BONN, OSLO = (SiteId(name * 32) for name in (b"r", b"b", b"o"))
PARAMETERS = Digest(b"p" * 32)
JOB = JobId("job-00000001")
UNKNOWN = 'no site reports "auk", which best names; there are auc, f1'


def counted(site: SiteId, samples: int, round_: int = 0, **metrics: float) -> Contribution:
    told = (*metrics.items(), ("holdout", 10.0), ("train_s", 1.5))
    return Contribution(site, PARAMETERS, samples, told, round_)


def machine(best: str, *entries: Contribution, **value: Any) -> Any:
    """A job after its first round."""
    content = Contributions(JOB, 1, 1, ROME, PARAMETERS, PARAMETERS, entries, None)
    job = Job(JOB, "code", "visits", (ROME,), 3, 1, 32, 0.1, 1, 1, 60.0, "", (), best=best)
    register = JobValue(JOB, 1, ROME, 1, PARAMETERS, None, "running", None, 0, "", (), **value)
    rounds = {1: CommittedRound(PARAMETERS, content)} if entries else {}
    return SimpleNamespace(
        job=job, value=register, history=SimpleNamespace(rounds=rounds), protections=PrivacyProtections()
    )


def name(site: SiteId) -> str:
    return {ROME: "rome", BONN: "bonn", OSLO: "oslo"}[site]


def test_the_metric_that_selects_the_best_round_comes_first() -> None:
    told = machine("-mae", counted(ROME, 7, r2=0.5, mae=2.0), counted(BONN, 9, r2=0.7, mae=4.0))
    found = newest(told)
    assert list(found["metrics"].items()) == [("mae", 3.0), ("r2", 0.6)]
    assert (found["evaluated_round"], found["participants"], found["samples"]) == (0, 2, 16)
    assert (found["accuracy"], found["loss"]) == (None, None)
    assert by_site(told, name) == [
        {"name": "bonn", "samples": 9, "metrics": {"mae": 4.0, "r2": 0.7}},
        {"name": "rome", "samples": 7, "metrics": {"mae": 2.0, "r2": 0.5}},
    ]


@pytest.mark.parametrize(("best", "why"), [("auk", UNKNOWN), ("-auk", UNKNOWN), ("-auc", ""), ("", "")])
def test_a_best_metric_that_no_site_reports_is_told_after_the_first_round(best: str, why: str) -> None:
    assert outcome(machine(best))["best_unknown"] == ""
    assert outcome(machine(best, counted(ROME, 7, auc=0.5, f1=0.5)))["best_unknown"] == why


@pytest.mark.parametrize(
    ("privacy", "noise"),
    [
        (Privacy(secure_sum=True), None),
        (Privacy(epsilon=3.0, rounds=10), pytest.approx(16, abs=0.5)),  # as in the manual
        (Privacy(epsilon=3.0, unit="shard"), 0),
        (Privacy(epsilon=1e-9, delta=1e-12), 0),
    ],
)
def test_the_noise_of_the_metrics_is_told(privacy: Privacy, noise: object) -> None:
    told = machine("")
    told.job = replace(told.job, privacy=privacy)
    assert outcome(told)["metrics_noise"] == noise


@pytest.mark.parametrize(("epsilon", "held_out", "is_sound"), [(3.0, 446, False), (3.0, 4460, True), (0.0, 446, True)])
def test_a_recall_that_noise_alone_explains_is_called_unreliable(epsilon, held_out, is_sound):
    job = replace(machine("").job, sites_min=3, privacy=Privacy(epsilon=epsilon, rounds=3))
    pooled = {"accuracy": 0.9215, "precision": 0.5745, "recall": 0.6429, "f1": 0.6067, "auc": 0.8121}
    shown = of_round(job, None, 1, [], (*pooled.items(), ("holdout", held_out)))["metrics"]
    assert [*shown] == [*pooled]
    assert unreliable(job, pooled | {"holdout": held_out}, PrivacyProtections().metrics_noise(job)) == (
        [] if is_sound else [*pooled][1:]
    )
    finished = machine("", final=evaluation(3, PARAMETERS, (*pooled.items(), ("holdout", held_out))))
    finished.job = job
    assert ("auc" in newest_unreliable(finished)) != is_sound


def test_a_late_site_is_left_out_where_metrics_of_one_round_are_compared() -> None:
    told = machine("", counted(ROME, 7, auc=0.5), counted(OSLO, 7, round_=1, auc=0.1))
    assert [row["name"] for row in by_site(told, name)] == ["rome"]


def test_the_result_is_told_with_all_metrics_and_whether_it_was_guessed() -> None:
    made = evaluation(
        3, PARAMETERS, (("accuracy", 0.51), ("f1", 0.5), ("holdout", 200.0), ("chance", 0.5), ("sites", 2.0))
    )
    told = machine("f1", counted(ROME, 7, f1=0.25), final=made)
    final = outcome(told)["final"]
    assert (final["metrics"], final["is_at_chance"]) == ({"f1": 0.5, "accuracy": 0.51}, True)
    assert final["held_out"] == final["images"] == 200
    assert newest(told)["metrics"] == final["metrics"]
    assert by_site(told, name) == []  # of the last parameters only the means are known


def test_what_a_round_has_made_is_judged_at_the_start_of_the_next() -> None:
    rows = [
        {"site": "ab", "update": "cd", "samples": 7, "auc": 0.25, "holdout": 30.0},
        {"site": "ef", "update": "01", "samples": 7, "auc": 0.75, "holdout": 10.0},
        {"site": "ee", "update": "02", "samples": 7, "auc": 0.9, "holdout": 10.0, "round": 1},
    ]
    job = machine("").job
    assert of_round(job, None, 1, rows) == {"accuracy": None, "loss": None, "metrics": {"auc": 0.375}}
    last = evaluation(1, PARAMETERS, (("accuracy", 0.5),))
    assert of_round(job, last, 1, rows)["metrics"] == {"accuracy": 0.5}


@pytest.mark.parametrize(
    ("change", "vacant_s", "left_s"),
    [({}, None, 90.0), ({}, 8.0, None), ({"is_paused": True}, None, None), ({"is_cancelled": True}, None, None)],
)
def test_only_a_job_that_goes_on_has_time_left(change: dict[str, bool], vacant_s, left_s: float | None) -> None:
    running = machine("")
    running.job = replace(running.job, **change)
    running.is_over, running.vacant_s = False, lambda _: vacant_s
    running.participant = SimpleNamespace(progress=None)
    running.time_left = SimpleNamespace(left_s=lambda *_: 90.0)
    assert underway(running, SimpleNamespace(region=lambda _: None), 0.0)["left_s"] == left_s


@pytest.mark.parametrize(
    ("best_by", "scores", "rows", "expected"),
    [
        ("", (0.8, 0.9, 0.85), (820, 800, 800), 2),
        ("", (0.8, 0.9, 0.7), (820, 800, 600), 2),
        ("", (0.8, 0.7, 0.75), (820, 800, 800), None),
        ("", (0.8, 0.9, 0.95), (820, 800, 800), None),  # the last one wins
        ("", (0.9, 0.8, 0.7), (800, 820, 800), None),  # the better one came earlier
        ("-accuracy", (0.8, 0.9, 0.85), (820, 800, 800), None),
        ("-accuracy", (0.8, 0.7, 0.75), (820, 800, 800), 2),
    ],
)
def test_a_later_round_that_lost_for_lack_of_held_out_rows_is_named(
    best_by: str, scores: tuple[float, ...], rows: tuple[int, ...], expected: int | None
) -> None:
    best, rounds = None, []
    for number, (score, held_out) in enumerate(zip(scores, rows, strict=True), 1):
        best = better(best, number, PARAMETERS, (("accuracy", score), ("holdout", held_out)), best_by)
        rounds.append(MeasuredRound(round=number, metrics={"accuracy": score}))

    assert find_better_round(machine(best_by).job, best, rounds) == expected
