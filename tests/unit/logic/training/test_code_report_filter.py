"""What other sites learn from a job's own code."""

import math

import pytest

from agent.logic.bundles.code_bundle import CodeBundle, SourceFile, words
from agent.logic.bundles.code_failure_location import CodeFault
from agent.logic.bundles.column_kinds import TYPE_NEEDED, describe_needed_type
from agent.logic.training.code_report_filter import (
    DIVERGED,
    NEEDS_DATA,
    NO_MODEL,
    checked_metrics,
    is_of_code,
    summary_for_others,
)
from agent.logic.training.trainer_messages import AttemptFailed

SOURCE = b'class TooFew(Exception): ...\ndef evaluate(m, d):\n    return {"auc": 1, "f1 score": 2}\n'
BUNDLE = CodeBundle("a/job.py", (SourceFile("a/job.py", SOURCE),))
WORDS = words(BUNDLE)


def test_metrics_that_stand_in_the_source_pass_and_those_without_a_value_are_left_out():
    given = (("auc", 0.5), ("f1 score", math.nan), ("mae", 2.0))
    assert checked_metrics(given, WORDS) == (("auc", 0.5), ("mae", 2.0))


@pytest.mark.parametrize("names", [["Rosebud"], ["holdout"], ["samples"], ["auc", "auc"], [""]])
def test_other_names_are_refused(names):
    with pytest.raises(AttemptFailed) as raised:
        checked_metrics(tuple((name, 1.0) for name in names), WORDS)
    assert "Rosebud" not in raised.value.summary


@pytest.mark.parametrize(
    ("fault", "told"),
    [
        (CodeFault("ValueError", "", "a/job.py", 3), "ValueError at a/job.py:3"),
        (CodeFault("TooFew", "", "a/job.py", 1), "TooFew at a/job.py:1"),
        (CodeFault("Rosebud", "", "a/job.py", 1), "Exception at a/job.py:1"),
        (CodeFault("print", "", "a/job.py", 99), "Exception"),
        (CodeFault("KeyError", "auc", "a/job.py", 3), "KeyError 'auc' at a/job.py:3"),
        (CodeFault("KeyError", "Rosebud", "Rosebud.py", 3), "KeyError"),
        (CodeFault(TYPE_NEEDED, "auc"), describe_needed_type("auc")),
        (CodeFault(TYPE_NEEDED, "rosebud"), describe_needed_type("")),
    ],
)
def test_an_error_is_told_by_type_missing_name_and_line(fault, told):
    error = AttemptFailed("Rosebud", summary="Rosebud", fault=fault)
    assert summary_for_others(error, BUNDLE, WORDS) == told


def test_only_known_texts_pass():
    assert summary_for_others(AttemptFailed("x", summary=DIVERGED), BUNDLE, WORDS) == DIVERGED
    assert summary_for_others(AttemptFailed("x", summary="Rosebud"), BUNDLE, WORDS) == "the job's code failed"


def test_errors_that_only_the_author_can_correct_are_told_from_those_of_a_site():
    def failed(kind):
        return AttemptFailed("it failed", fault=CodeFault(kind))

    assert is_of_code(failed("KeyError"))
    assert is_of_code(failed("TooFew"))
    assert not is_of_code(failed("FileNotFoundError"))
    assert is_of_code(AttemptFailed("no model", summary=NO_MODEL))
    assert not is_of_code(AttemptFailed("no data", summary=NEEDS_DATA))
    assert not is_of_code(AttemptFailed("it was killed", summary="the trainer was killed"))
