"""``agent.cli.jobs.metrics_formatting``: numbers that a person can read, whatever a job measures."""

import pytest

from agent.cli.jobs.metrics_formatting import SITE_ROWS_MAX, metrics_of, number, site_rows, time_left
from agent.wire.answers.jobs import JobDetails, JobProgress, Measurements


@pytest.mark.parametrize(
    ("value", "shown"),
    [(0.98765, "0.9877"), (0, "0.0000"), (-12.5, "-12.5000"), (3.2e-7, "3.200e-07"), (4.5e9, "4.500e+09"), (None, "-")],
)
def test_a_number_shows_four_digits_at_least(value: float | None, shown: str) -> None:
    assert number(value) == shown


def test_an_agent_of_an_older_version_tells_accuracy_and_loss() -> None:
    assert metrics_of(Measurements.read({"accuracy": 0.5, "loss": None})) == {"accuracy": 0.5}
    assert metrics_of(Measurements.read({"accuracy": None, "loss": None, "metrics": {"auc": 0.5}})) == {"auc": 0.5}


def test_the_time_left_is_told_if_it_is_known() -> None:
    assert time_left(JobProgress.read({"left_s": 90.4})) == "about 90 s left"
    assert time_left(JobProgress.read({"left_s": 0.2})) == "about 1 s left"
    assert time_left(JobProgress.read({"left_s": None})) == time_left(JobProgress.read({})) == ""


def counted(name: str, **more: float) -> dict[str, object]:
    return {"name": name, "samples": 7, "train_s": 1.5, **more}


def test_what_a_site_found_stands_with_the_round_that_made_it() -> None:
    rounds = [
        {"round": 1, "counted": [counted("rome", auc=0.5), counted("bonn")]},
        {"round": 3, "counted": [counted("rome", auc=0.75, f1=0.5), counted("bonn", auc=0.25, round=2)]},
    ]
    final = [{"name": "rome", "metrics": {"auc": 0.875}}, {"name": "bonn", "metrics": {}}]
    assert site_rows(JobDetails.read({"round": 3, "rounds_done": rounds, "final_sites": final}), ["auc", "f1"]) == (
        [
            (0, "rome", 7, "0.5000", "-", "1.5000"),
            (2, "rome", 7, "0.7500", "0.5000", "1.5000"),
            (1, "bonn", 7, "0.2500", "-", "1.5000"),
            (3, "rome", None, "0.8750", "-", None),
        ],
        False,
    )


def test_of_many_rounds_the_newest_are_shown_and_of_many_sites_one_round() -> None:
    def rounds(number: int, sites: int) -> JobDetails:
        of_it = [counted(str(site), auc=0.5) for site in range(sites)]
        done = [{"round": n + 1, "counted": of_it} for n in range(number)]
        return JobDetails.read({"round": number, "rounds_done": done})

    rows, are_more = site_rows(rounds(30, 3), ["auc"])
    assert ({row[0] for row in rows}, are_more) == (set(range(30 - SITE_ROWS_MAX // 3, 30)), True)
    rows, are_more = site_rows(rounds(2, 100), ["auc"])
    assert ([row[0] for row in rows], are_more) == ([1] * 100, True)
