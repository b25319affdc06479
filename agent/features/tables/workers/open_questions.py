"""Finds what neither a saved model nor the user's rows and answers say about how she calls it."""

from collections.abc import Mapping
from typing import Any, Final

from agent.features.tables.workers.agreement import describe_difference
from agent.features.tables.workers.library_check import CheckedModel, name_format, try_other_options
from agent.features.tables.workers.model_parts import has_trees, library_of, walk_parts
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.samples import Sample
from agent.foundation.errors import UsageError
from agent.logic.bundles.fitted_files import ANSWERS_UNCHECKED

FLOAT32: Final = "--types float32"
SPARSE: Final = "--types sparse"
MISSING: Final = "--missing"
ROUNDING_MAX: Final = 1e-3
"""A larger difference is a row that takes another branch."""


def list_unchecked(model: Any, sample: Sample | None, options: TableOptions, checked: CheckedModel | None) -> list[str]:
    """Return what may make the answers of sites differ from the user's.

    Raises:
        UsageError: her answers fit two ways of calling the model, which differ even for her rows.
    """
    questions = _list_questions(model, sample, options)
    if sample is None or sample.answers is None or checked is None:
        return [ANSWERS_UNCHECKED, *questions.values()]
    if not has_trees(model):  # only a threshold makes much of the last digits
        questions.pop(FLOAT32, None)
    if not questions:
        return []
    fitting = try_other_options(model, sample, options)
    _check_decided(questions, fitting, checked)
    # Any number may stand for a missing value, so no answers rule that out.
    return [question for option, question in questions.items() if option in fitting or option == MISSING]


def _list_questions(model: Any, sample: Sample | None, options: TableOptions) -> dict[str, str]:
    """Return each question under the option that settles it."""
    questions = {}
    has_types = any("=" not in entry for entry in options.types) or (sample is not None and sample.texts is None)
    if not has_types and library_of(model) not in ("xgboost", "catboost"):
        questions[FLOAT32] = "whether your rows are float32, which it takes as float64"
    if not has_types and any(library_of(part) == "xgboost" for part in walk_parts(model)):
        questions[SPARSE] = "whether your rows are a sparse matrix, whose zeros XGBoost takes as missing"
    if name_format(model) == "xgboost" and options.missing is None:
        questions[MISSING] = "whether XGBoost was given a number for missing values"
    return questions


def _check_decided(questions: Mapping[str, str], fitting: Mapping[str, Any], checked: CheckedModel) -> None:
    served = checked.answer(checked.records)
    for option, answers in fitting.items():
        question = questions.get(option.partition("=")[0])
        difference = describe_difference(answers, served, ROUNDING_MAX)
        if question and difference:
            raise UsageError(
                f"your predictions do not show {question}",
                why=f"they also fit {option}, with which {difference}",
                mend="give the unrounded result of predict_proba as the predictions",
            )
