"""The built-in metrics of several sites against scikit-learn on the pooled rows."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from scipy.special import expit, softmax
from sklearn import metrics as reference

from agent.foundation.errors import Malformed
from agent.logic.training.built_in_metrics import BINS_LEAST, CountsPool, metrics_from
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.mesh_calls import MetricCounts
from agent.wire.messagepack_codec import pack, unpack
from agent.workers.training.metrics_validation import results

AUC_ERROR = 1e-3


def added(parts):
    return CountsPool().total(dict(enumerate(parts)))


def counted(kind, outputs, targets) -> MetricCounts:
    """As they arrive at another site."""
    return unpack(MetricCounts, pack(results({kind: outputs, "targets": targets})[1]))


def pooled(kind, outputs, targets) -> dict[str, float]:
    """Four sites with different classes, three of them in a region, and one without rows."""
    order = np.argsort(targets + np.random.default_rng(0).normal(size=len(targets)))
    parts = np.split(order, [0, 30, len(order) // 2])
    sites = [counted(kind, outputs[rows], targets[rows]) for rows in parts]
    return dict(metrics_from(added([added(sites[:3]), sites[3]])))


@pytest.mark.parametrize(("scale", "offset"), [(1, -2), (0.01, 0), (0.05, -5), (5000, 0)])
def test_two_classes(scale, offset) -> None:
    random = np.random.default_rng(1)
    ill = (random.random(20_000) < 0.1).astype(int)
    logits = (random.normal(size=len(ill)) + 1.5 * ill) * scale + offset
    found = pooled("logits", logits, ill)
    assert found.pop("auc") == pytest.approx(reference.roc_auc_score(ill, logits), abs=AUC_ERROR)
    said = logits > 0
    assert found == pytest.approx(
        {
            "accuracy": reference.accuracy_score(ill, said),
            "loss": np.logaddexp(0, np.where(ill, -logits, logits)).mean(),
            "precision": reference.precision_score(ill, said, zero_division=0),
            "recall": reference.recall_score(ill, said),
            "f1": reference.f1_score(ill, said),
        }
    )


def test_every_form_of_binary_scores_gives_the_same() -> None:
    random = np.random.default_rng(2)
    ill = random.integers(0, 2, 500)
    logits = random.normal(size=500) + ill
    wanted = metrics_from(counted("logits", logits, ill))
    assert dict(wanted)["loss"] == pytest.approx(reference.log_loss(ill, expit(logits)))
    for kind, outputs, targets in (
        ("logits", torch.tensor(logits)[:, None], torch.tensor(ill).float()[:, None]),
        ("logits", np.stack([logits * 0 + 3, logits + 3], 1), ill.astype(bool)),
        ("probabilities", expit(logits).tolist(), ill.tolist()),
        ("probabilities", np.stack([expit(-logits), expit(logits)], 1), ill),
    ):
        assert dict(metrics_from(counted(kind, outputs, targets))) == pytest.approx(dict(wanted))


@pytest.mark.parametrize("classes", [3, 10, 100])
def test_several_classes(classes) -> None:
    random = np.random.default_rng(3)
    shares = softmax(np.linspace(0, 3, classes))
    labels = random.choice(classes, 5000, p=shares)
    logits = 3 * (random.normal(size=(len(labels), classes)) + 1.5 * np.eye(classes)[labels])
    found, scores, said = pooled("logits", logits, labels), softmax(logits, 1), logits.argmax(1)
    area = reference.roc_auc_score(labels, scores, multi_class="ovr")
    assert found.pop("auc") == pytest.approx(area, abs=AUC_ERROR)
    macro = reference.precision_recall_fscore_support(labels, said, average="macro", zero_division=0)
    assert found == pytest.approx(
        {
            "accuracy": reference.accuracy_score(labels, said),
            "loss": reference.log_loss(labels, scores),
            **dict(zip(("precision", "recall", "f1"), macro, strict=False)),
        }
    )


def test_classes_that_never_occur_and_ignored_targets_do_not_count() -> None:
    logits = torch.eye(5)[[0, 1, 2, 1, 4, 0]].reshape(2, 3, 5).movedim(2, 1)
    found = dict(metrics_from(counted("logits", logits, [[0, 1, 1], [1, -100, 1]])))
    wanted = reference.f1_score([0, 1, 1, 1, 1], [0, 1, 2, 1, 0], average="macro")
    assert (found["f1"], found["accuracy"]) == pytest.approx((wanted, 3 / 5))
    assert "auc" not in dict(metrics_from(counted("logits", [0.5, -1.0], [1, 1])))


def test_regression() -> None:
    random = np.random.default_rng(4)
    values = random.exponential(100, 3000)
    said = values * random.normal(1, 0.2, len(values))
    assert pooled("values", said[:, None], values) == pytest.approx(
        {
            "mae": reference.mean_absolute_error(values, said),
            "mse": reference.mean_squared_error(values, said),
            "rmse": reference.root_mean_squared_error(values, said),
        }
    )


def test_counts_stay_small_however_many_rows_and_classes_there_are() -> None:
    random = np.random.default_rng(5)
    many_rows = counted("logits", random.normal(0, 50, 200_000), random.integers(0, 2, 200_000))
    assert len(added([many_rows] * 3).histogram) <= 8 * BINS_LEAST
    words = counted("logits", torch.eye(3, 50_000), [0, 1, 7])
    assert len(pack(words)) < 100
    assert list(dict(metrics_from(words))) == ["accuracy", "loss"]
    assert dict(metrics_from(words))["accuracy"] == pytest.approx(2 / 3)


def test_counts_that_do_not_fit_give_no_metrics() -> None:
    two, three = (counted("logits", np.eye(n), np.arange(n)) for n in (2, 3))
    assert added([two, None]) is None
    assert added([two, three]) is None
    assert added([replace(two, loss=1.7e308)] * 2) is None
    with pytest.raises(Malformed, match="do not add up"):
        unpack(MetricCounts, pack(two).replace(b"\x02", b"\x03", 1))


@pytest.mark.parametrize(
    ("found", "told"),
    [
        ({"scores": [0.1, 0.2]}, "not exactly one of logits, probabilities, values"),
        ({"logits": [0.1, 0.2, 0.3]}, r"shape \[3, 2\] and the targets \[2\]"),
        ({"logits": np.eye(2), "targets": np.eye(2)}, r"targets of shape \(rows,\)"),
        ({"logits": [0.1, 0.2], "targets": [0.3, 1]}, "whole numbers from 0 to 1"),
        ({"logits": [0.1, 0.2], "targets": [-1, 1]}, "whole numbers from 0 to 1"),
        ({"logits": [0.1, np.nan]}, "no finite loss"),
        ({"probabilities": [-2.0, 3.0]}, "not from 0 to 1"),
        ({"probabilities": np.ones((2, 3))}, "do not add up to 1"),
        ({"values": np.eye(2)}, "one value for each target"),
        ({"values": [1, 2], "mae": 3}, "the name of a built-in metric"),
    ],
)
def test_outputs_that_do_not_fit_the_targets_are_refused(found, told) -> None:
    with pytest.raises(AttemptFailed, match=told):
        results({"targets": [0, 1], **found})


def test_a_pool_adds_counts_when_they_arrive_and_takes_out_those_that_do_not_count() -> None:
    random, pool = np.random.default_rng(6), CountsPool()
    ill = random.integers(0, 2, (4, 3000))
    logits = random.normal(ill * np.arange(4)[:, None])
    first, *others = map(counted, ["logits"] * 4, logits, ill)
    for site, counts in (("a", first), ("a", others[0]), ("b", others[1]), ("late", others[2])):
        assert pool.put(site, counts) == metrics_from(counts)
    found = dict(metrics_from(pool.total({"a": others[0], "b": others[1]})))
    ill, logits = ill[1:3].ravel(), logits[1:3].ravel()
    assert found["auc"] == pytest.approx(reference.roc_auc_score(ill, logits), abs=AUC_ERROR)
    assert found["f1"] == pytest.approx(reference.f1_score(ill, logits > 0))
