"""``agent.logic.federation.state.metric_averaging``: means over sites, whatever single sites report."""

from math import inf, nan

import pytest

from agent.logic.federation.state.metric_averaging import METRICS_MAX, combine_metrics, finite


def combined(*sites: dict[str, float]) -> dict[str, float]:
    return dict(combine_metrics((10, metrics, False) for metrics in sites).metrics)


def test_every_metric_is_weighted_by_the_samples_held_out() -> None:
    found = combined({"auc": 0.9, "mae": 2.0, "holdout": 30}, {"auc": 0.5, "mae": 6.0, "holdout": 10})
    assert found == {"auc": 0.8, "mae": 3.0, "holdout": 40}


def test_samples_that_all_sites_hold_out_count_once() -> None:
    entries = [(10, {"loss": 2.0, "holdout": 30}, False)] * 3
    assert dict(combine_metrics(entries, is_shared=True).metrics) == {"loss": 2.0, "holdout": 30}


def test_a_metric_is_the_mean_of_the_sites_that_have_it() -> None:
    found = combined({"auc": 0.9, "f1": 0.5, "holdout": 30}, {"f1": 0.1, "holdout": 10})
    assert found == {"auc": 0.9, "f1": pytest.approx(0.4), "holdout": 40}


@pytest.mark.parametrize("wrong", [nan, inf, -inf])
def test_what_is_no_number_harms_neither_other_sites_nor_other_metrics(wrong: float) -> None:
    sound = {"auc": 0.9, "loss": 1.0, "holdout": 30.0}
    found = combine_metrics(
        (10, metrics, False)
        for metrics in (sound, {"auc": wrong, "loss": wrong, "holdout": 10.0}, {**sound, "holdout": wrong})
    )
    assert (found.participants, found.samples, found.loss) == (3, 30, 1.0)
    assert dict(found.metrics) == sound
    assert finite((("auc", wrong), ("f1", 0.5))) == (("f1", 0.5),)


def test_chance_is_told_only_if_every_site_with_an_accuracy_tells_it() -> None:
    old, new = {"accuracy": 0.5, "holdout": 10}, {"accuracy": 0.9, "chance": 0.1, "holdout": 10}
    assert combined(new, new)["chance"] == 0.1
    assert combined(new, {"auc": 0.5, "holdout": 10})["chance"] == 0.1
    assert "chance" not in combined(old, new)


def test_late_updates_and_sites_without_a_hold_out_tell_nothing_of_these_parameters() -> None:
    late, without = ((5, {"auc": 0.1, "holdout": 9.0}, True), (5, {"auc": 0.1, "holdout": 0.0}, False))
    found = combine_metrics([late, without])
    assert (found.participants, found.metrics) == (2, ())


def test_a_site_that_reports_other_names_displaces_none_of_the_job() -> None:
    own = {f"m{number}": 0.5 for number in range(METRICS_MAX)}
    others = {f"x{number}": 1.0 for number in range(16)}
    found = combined({**others, "holdout": 1e9}, {**own, "holdout": 10}, {**own, "holdout": 10})
    assert found.keys() == {*own, "holdout"}
