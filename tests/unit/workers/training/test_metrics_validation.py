"""``agent.workers.training.metrics_validation``: what authors return from ``evaluate``, and what they are told."""

import math

import numpy as np
import pytest
import torch

from agent.logic.training.code_report_filter import METRICS_MAX, SUMMARIES
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.training.metrics_validation import numbers


def test_numbers_of_every_library_pass_and_those_without_a_value_are_left_out():
    found = {
        "auc": np.float64(0.5),
        "loss": torch.tensor(0.25),
        "hits": 7,
        "recall": math.nan,
        "ratio": torch.tensor([math.inf]),
        "is_good": True,
    }
    assert numbers(found) == (("auc", 0.5), ("loss", 0.25), ("hits", 7.0), ("is_good", 1.0))
    assert numbers({}) == ()


@pytest.mark.parametrize(
    ("found", "told"),
    [
        (None, "evaluate returns nothing"),
        (0.5, "evaluate returns a value of type float"),
        ({"auc": "good"}, "evaluate returns a value of type str as 'auc', and not a number"),
        ({"auc": None}, "evaluate returns nothing as 'auc', and not a number"),
        ({"auc": torch.ones(2)}, "evaluate returns a value of type Tensor as 'auc'"),
        ({1: 0.5}, "1 is not a valid name for a metric"),
        ({"a" * 33: 0.5}, "is not a valid name for a metric: it needs 1 to 32 letters"),
        ({str(n): n for n in range(METRICS_MAX + 1)}, "evaluate returns 9 metrics; 8 are allowed"),
    ],
)
def test_anything_else_is_explained(found, told):
    with pytest.raises(AttemptFailed) as raised:
        numbers(found)
    assert told in raised.value.what
    assert raised.value.summary in SUMMARIES
