"""Works out how sites call a model's library, and checks that they then give the user's answers."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from types import FunctionType
from typing import Any, Final

from agent.features.tables.workers.agreement import (
    TOLERANCES,
    check_class_order,
    compare_with_user,
    describe_difference,
)
from agent.features.tables.workers.answer_form import choose_form
from agent.features.tables.workers.input_search import (
    TRIED_COLUMNS_MAX,
    Record,
    decode_records,
    find_inputs,
    list_records,
    try_odd_cells,
)
from agent.features.tables.workers.layout import CATEGORY, SPARSE, InputForm, Layout, fill_container
from agent.features.tables.workers.model_parts import LIBRARIES, is_kind, library_of, summarize_error, walk_parts
from agent.features.tables.workers.naming import GIVE_ROWS
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.predictor import Answers, Predictor, count_used_rounds
from agent.features.tables.workers.samples import Sample, add_answers, find_usual_marks
from agent.foundation.errors import UsageError
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import NUMBER

ROWS_ASKED_ALONE: Final = 3
"""Enough to notice a step that computes with all rows of a request."""
ROWS_RETYPED: Final = 100
"""Enough to notice a step that makes texts of numbers."""


@dataclass(frozen=True, slots=True)
class CheckedModel:
    """A model as its library would serve it."""

    layout: Layout
    predictor: Predictor
    records: Sequence[Record]
    """The user's rows, or a made-up one."""
    remarks: Sequence[str]

    def answer(self, records: Sequence[Record]) -> Answers:
        """Return the answers of a site for a request with these rows."""
        return self.predictor.answer(decode_records(self.layout.inputs, records))


def name_format(model: Any) -> str:
    """Return the library whose own file holds this model."""
    is_native = is_kind(model, "Booster", "CatBoostClassifier", "CatBoostRegressor")
    return library_of(model) if is_native else "skops"


def ask_directly(model: Any, sample: Sample, options: TableOptions) -> Sample:
    """Add the answers that the model gives for the rows as they are, without the way through a request."""
    if name_format(model) == "xgboost" and count_used_rounds(model) < model.num_boosted_rounds():
        raise UsageError(
            "the booster has stopped early, so its predictions depend on how you call predict",
            mend="push booster[: booster.best_iteration + 1] for its best rounds, or booster[:] for all",
        )
    predictor = Predictor(model, options.missing)
    with _explain("the model does not predict your rows", "give rows that its predict takes without their index"):
        form, frame = find_inputs(model, sample, options)
        if sample.texts is not None:  # CSV does not keep this type, without which a booster takes no categories
            frame = frame.astype({column.label: CATEGORY for column in form.columns if column.dtype == CATEGORY})
        predictor.find_targets(fill_container(frame, form.container))
        return add_answers(sample, predictor, fill_container(frame, form.container))


def check_library(model: Any, sample: Sample | None, options: TableOptions) -> CheckedModel:
    """Return how the library serves the model; raise ``UsageError`` if it cannot, or its answers are not the user's."""
    if options.missing is not None and name_format(model) != "xgboost":
        raise UsageError("--missing does nothing for it", why="it is for XGBoost's own files", mend="leave it out")
    predictor = Predictor(model, options.missing)
    what = "the model does not predict your rows as a site would pass them on"
    mend = "give rows that its predict takes, in a file that keeps their types, or with --types"
    if sample is None:
        what = "the model does not predict a made-up row"
        mend = GIVE_ROWS
    with _explain(what, mend):
        form, frame = find_inputs(model, sample, options)
        records = list_records(form, frame)
        predictor.find_targets(decode_records(form, records))
        answers = predictor.answer(decode_records(form, records))
    if column_name(options.target) in [column.name for column in form.name_inputs().columns]:
        raise UsageError(f"the model reads {options.target!r}", mend="give --target the column that it predicts")
    answer_form = choose_form(predictor, answers, options, has_rows=sample is not None)

    if sample is not None and sample.answers is not None:
        check_class_order(sample.answer_names, options.classes)
        difference = compare_with_user(answers, sample.answers, predictor, options.classes)
        if difference:
            raise UsageError("its predictions are not yours", why=difference, mend=_find_cause(model, sample, options))
    remarks = _describe_classes(predictor, options.classes)
    if any(map(_is_own_step, walk_parts(model))):
        form = _mark_integers(form, predictor, records[:ROWS_RETYPED])
    layout = Layout(name_format(model), try_odd_cells(form, predictor, records), answer_form, options.missing_number)
    checked = CheckedModel(layout, predictor, records, remarks)
    if not _depends_on_other_rows(checked, answers):
        return checked
    if describe_difference(checked.answer(records), answers, TOLERANCES["float32"]):
        remarks.append("its predictions depend on chance")
        return checked
    remarks.append(
        "WARNING: its prediction for a row depends on the other rows of the request. Unless you mean that, let a step"
        " learn medians, codes and the like in fit, as SimpleImputer and OrdinalEncoder do"
    )
    return replace(checked, layout=replace(layout, mixes_rows=True))


def _describe_classes(predictor: Predictor, given: Sequence[str]) -> list[str]:
    if not given or len(predictor.classes) != 1:
        return []
    pairs = zip(predictor.classes[0], given, strict=True)
    renamed = ", ".join(f"{label} is called {name!r}" for label, name in pairs)
    return [f"of its classes, {renamed:.300}"]


@contextmanager
def _explain(what: str, mend: str) -> Iterator[None]:
    try:
        yield
    except (UsageError, MemoryError):
        raise
    except Exception as error:  # the libraries raise many kinds
        raise UsageError(what, why=summarize_error(error), mend=mend) from error


def _is_own_step(part: Any) -> bool:
    if is_kind(part, "FunctionTransformer"):
        return isinstance(part.func, FunctionType | partial)
    return hasattr(part, "fit") and not isinstance(part, type) and library_of(part) not in LIBRARIES


def _mark_integers(form: InputForm, predictor: Predictor, records: Sequence[Record]) -> InputForm:
    """Find the columns of integers for which the model answers differently when they have become floats."""
    usual = predictor.answer(decode_records(form, records))
    columns = [*form.columns]
    for at, column in enumerate(columns[:TRIED_COLUMNS_MAX]):
        if column.type != NUMBER or not column.dtype.startswith(("int", "uint", "bool")):
            continue
        retyped = [*form.columns]
        retyped[at] = replace(column, dtype="float64")
        with suppress(Exception):  # then the library itself refuses such a request
            answers = predictor.answer(decode_records(replace(form, columns=retyped), records))
            if describe_difference(answers, usual, TOLERANCES["float32"]):
                columns[at] = replace(column, needs_integers=True)
    return replace(form, columns=columns)


def _depends_on_other_rows(checked: CheckedModel, together: Answers) -> bool:
    every_row = range(len(checked.records))
    with_gaps = [at for at in every_row if None in checked.records[at].values()]
    for at in sorted({*every_row[:ROWS_ASKED_ALONE], *with_gaps[:ROWS_ASKED_ALONE]}):
        try:
            with _explain("the model predicts your rows together, but not one alone", "correct the step that fails"):
                alone = checked.answer([checked.records[at]])
        except UsageError:
            if at in with_gaps:  # it fills them from the other rows
                return True
            raise
        numbers = together.numbers.copy()
        places = together.places.copy()
        numbers[at] = alone.numbers[0]
        places[at] = alone.places[0]
        if describe_difference(Answers(places, numbers), together, TOLERANCES["float32"]):
            return True
    return False


def try_other_options(model: Any, sample: Sample, options: TableOptions) -> dict[str, Answers]:
    """Try what files do not record. Return each option that gives the user's answers, with its whole answers."""
    trials = {f"--types {name}": replace(options, types=[*options.types, name]) for name in ("float32", SPARSE)}
    if name_format(model) == "xgboost":
        trials |= {f"--missing={mark}": replace(options, missing=mark) for mark in find_usual_marks(sample)}
    return _try_options(model, sample, trials)


def _try_codes_as_numbers(model: Any, sample: Sample, options: TableOptions) -> dict[str, Answers]:
    """``pandas.read_csv`` makes the number 1 of a code ``01``, and CatBoost does not tell which it was fitted with."""
    if sample.texts is None:
        return {}
    integers = sample.frame.select_dtypes("integer")
    types = [f"{label}=int64" for label in integers if sample.texts[label].str.match(r"0\d").any()]
    changed = replace(options, types=[*options.types, *types])
    return _try_options(model, sample, {f"--types {','.join(changed.types)}": changed})


def _try_options(model: Any, sample: Sample, trials: Mapping[str, TableOptions]) -> dict[str, Answers]:
    fitting = {}
    for option, changed in trials.items():
        with suppress(Exception):  # the model may not take such rows at all
            predictor = Predictor(model, changed.missing)
            form, frame = find_inputs(model, sample, changed)
            rows = decode_records(form, list_records(form, frame))
            predictor.find_targets(rows)
            answers = predictor.answer(rows)
            if not compare_with_user(answers, sample.answers, predictor, changed.classes):
                fitting[option] = answers
    return fitting


def _find_cause(model: Any, sample: Sample, options: TableOptions) -> str:
    """Say what may give the user's answers."""
    for option in try_other_options(model, sample, options) or _try_codes_as_numbers(model, sample, options):
        return f"with {option} they are the same; give that if it is how you call the model"
    for label, cells in sample.frame.select_dtypes(exclude=["number", CATEGORY]).items():
        if len({repr(cell) for cell in cells if cell is None or str(cell) in ("", "nan", "<NA>")}) > 1:
            return f"a request has one kind of missing value; use only one of None, NaN and '' in column {label!r}"
    if name_format(model) == "xgboost" and model.attr("best_iteration"):
        return "it ends at its best iteration; to use all rounds, save it after booster.set_attr(best_iteration=None)"
    return "check that the predictions are from this model and these rows; --saved-with names your library's version"
