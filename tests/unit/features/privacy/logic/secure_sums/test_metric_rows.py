"""Metrics from a sum of rows are those of all sites' rows together."""

from functools import reduce
from random import Random

import pytest
import torch
from sklearn.metrics import accuracy_score, f1_score, log_loss, roc_auc_score

from agent.features.privacy.logic.secure_sums.masks import added
from agent.features.privacy.logic.secure_sums.metric_rows import MetricLayout, round_key
from agent.logic.training.built_in_metrics import metrics_from
from agent.wire.mesh_calls import MetricCounts
from agent.workers.training.metric_counting import count_classes


def pooled(reports, holders_min=1):
    figures = MetricLayout([round_key(bytes(32), *report) for report in reports], holders_min)
    return figures.pooled(reduce(added, [figures.row(*report) for report in reports]))


@pytest.mark.parametrize(("classes", "auc_error"), [(2, 2e-4), (10, 1e-3), (20, 2e-3)])
def test_built_in_metrics_are_scikit_learn_s_on_all_rows(classes, auc_error):
    seeded = torch.Generator().manual_seed(classes)
    targets = torch.randint(classes, (3000,), generator=seeded)
    logits = torch.randn(3000, classes, generator=seeded).double() + torch.eye(classes)[targets]
    parts = [slice(0, 2500), slice(2500, 2999), slice(2999, 3000), slice(0, 0)]
    _, counts = pooled([count_classes([(logits[at], targets[at])]) for at in parts])
    found, scores = dict(metrics_from(counts)), logits.softmax(1).numpy()
    assert found["accuracy"] == accuracy_score(targets, scores.argmax(1))
    assert found["loss"] == pytest.approx(log_loss(targets, scores))
    average = "binary" if classes == 2 else "macro"
    assert found["f1"] == pytest.approx(f1_score(targets, scores.argmax(1), average=average))
    auc = roc_auc_score(targets, scores[:, 1] if classes == 2 else scores, multi_class="ovr")
    assert found["auc"] == pytest.approx(auc, abs=auc_error)


def test_own_numbers_are_means_over_the_sites_that_report_them():
    metrics, counts = pooled(
        [
            ((("dice", 0.5), ("gain", -1e20), ("holdout", 10.0), ("train_s", 3.0)), None),
            ((("dice", 1.0), ("gain", float("nan")), ("holdout", 30.0)), None),
            ((("holdout", 5.0),), None),
        ]
    )
    assert dict(metrics) == {"dice": 0.875, "gain": -1e20, "holdout": 40.0}
    assert counts is None


def test_a_regression_is_pooled_and_different_models_are_not():
    first, second = MetricCounts(2, 1e30, 3.0), MetricCounts(3, 1e30, 1e-9)
    assert pooled([((), first), ((), second)])[1] == MetricCounts(5, 2e30, 3 + 1e-9, shift=4)
    assert pooled([((), first), ((), MetricCounts(1, 0.0, 0.0, (1,), (1,), (1,)))])[1] is None


def test_a_sum_of_any_bytes_gives_no_counts_instead_of_an_error():
    figures = MetricLayout([round_key(bytes(32), *count_classes([(torch.eye(3), torch.arange(3))]))], 1)
    for seed in range(5):
        assert figures.pooled(Random(seed).randbytes(figures.bytes))[1] is None


def test_a_metric_that_too_few_sites_have_is_left_out():
    reports = [
        ((("dice", 0.5), ("rare", 0.25), ("holdout", 10.0)), MetricCounts(10, 1.0)),
        ((("dice", 1.0), ("rare", float("nan")), ("holdout", 10.0)), MetricCounts(0, 0.0)),
        ((("dice", 0.0), ("rare", 0.0), ("holdout", 0.0)), None),
    ]
    assert pooled(reports, holders_min=2) == ((("dice", 0.75), ("holdout", 20.0)), None)
