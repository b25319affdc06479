"""The metrics agree with scikit-learn."""

import numpy as np
import pytest
from sklearn import metrics as sklearn

from agent.features.learning.logic.metrics import added, metric_for, precisions, recalls, totals_of, value
from tests.unit.features.learning.logic.test_disagreements import boxes


def test_weighted_classes_agree_with_scikit_learn():
    rng, names = np.random.default_rng(0), ["a", "b:c", "d"]
    (answers, labels), weights = rng.choice(names, (2, 200), p=[0.7, 0.2, 0.1]).tolist(), rng.random(200)
    totals, given = added(map(totals_of, answers, labels, weights)), {"y_true": labels, "y_pred": answers}
    precision, recall, f1, _ = sklearn.precision_recall_fscore_support(**given, sample_weight=weights, average=None)
    assert recalls(totals) == pytest.approx(dict(zip(names, recall, strict=True)))
    assert precisions(totals) == pytest.approx(dict(zip(names, precision, strict=True)))
    assert value("f1", totals) == pytest.approx(f1.mean())
    for name in ("accuracy", "balanced_accuracy"):
        assert value(name, totals) == pytest.approx(getattr(sklearn, f"{name}_score")(**given, sample_weight=weights))


def test_weighted_errors_agree_with_scikit_learn():
    answers, labels, weights = np.random.default_rng(0).random((3, 50)).tolist()
    totals = added(map(totals_of, answers, labels, weights))
    for name, reference in (("mae", sklearn.mean_absolute_error), ("rmse", sklearn.root_mean_squared_error)):
        assert value(name, totals) == pytest.approx(reference(labels, answers, sample_weight=weights))


def test_a_labelled_box_is_found_once_and_only_with_its_class():
    totals = totals_of(boxes(0, 1) + boxes(50, label="car"), boxes(0, 50))
    assert (recalls(totals), precisions(totals)) == ({"person": 0.5}, {"person": 0.5, "car": 0})
    assert value("f1", totals) == 2 / 5
    assert value("f1", totals_of([], [])) is None


def test_a_metric_must_fit_the_labels():
    assert [metric_for("value", name) for name in ("", "rmse", "f1")] == ["mae", "rmse", None]
