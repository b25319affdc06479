"""A model of tables that its library runs, with the tensors and the note of a converted one."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

import numpy as np

from agent.features.tables.workers.answer_form import write_labels
from agent.features.tables.workers.booster_categories import list_category_candidates
from agent.features.tables.workers.columns import INPUT
from agent.features.tables.workers.layout import CATEGORY, Layout
from agent.features.tables.workers.model_parts import is_kind, library_of, steps_of
from agent.features.tables.workers.naming import TOO_WIDE
from agent.features.tables.workers.predictor import Answers, Predictor
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, TABLE_LIBRARY, Signature, TensorSpec
from agent.logic.serving.named.model_names import CLASS, NOTE, NUMBER, ModelNames, fits, packed

_DATATYPES: Final = {"float32": "FP32", "float64": "FP64", "int64": "INT64"}


class ServedTable:
    """The push checks the same object that sites then run."""

    def __init__(self, model: Any, layout: Layout) -> None:
        self.layout = layout
        names = layout.answers.name_outputs(layout.inputs.name_inputs())
        self.names = replace(names, mixes_rows=layout.mixes_rows, category_candidates=_find_candidates(model, layout))
        self._predictor = Predictor(model, layout.missing)
        targets = len(layout.answers.classes)
        if targets > len(self._predictor.classes):  # see ``Predictor.find_targets``
            self._predictor.classes = [[0, 1]] * targets

    def run(self, tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Return the outputs by name; raises whatever the library does."""
        form = self.layout.answers
        if not len(tensors[INPUT]):
            return self._answer_no_rows()
        rows = self.layout.inputs.decode(tensors)
        if form.has_class_outputs:
            return form.write_outputs(self._predictor.answer(rows))
        return form.write_outputs(Answers(None, self._predictor.compute_numbers(rows)))

    def describe(self, name: str, version: str) -> Signature:
        """Return the model's metadata."""
        inputs = [
            TensorSpec(key, DATATYPES["FP64" if key == INPUT else "BYTES"], (FREE, len(terms)))
            for key, terms in self.names.terms.items()
        ]
        outputs = [
            TensorSpec(key, DATATYPES[_DATATYPES[tensor.dtype.name]], (FREE, *tensor.shape[1:]))
            for key, tensor in self._answer_no_rows().items()
        ]
        notes = {NOTE: packed(self.names.written())}
        if not fits(notes[NOTE]):
            notes[NOTE] = packed(ModelNames(prediction=self.names.prediction, tensors_only=TOO_WIDE).written())
        if len(self.layout.answers.classes) == 1:
            notes |= write_labels(self.names, self.layout.answers.classes[0])
        return Signature(
            name, version, tuple(inputs), tuple(outputs), notes=tuple(notes.items()), platform=TABLE_LIBRARY
        )

    def _answer_no_rows(self) -> dict[str, Any]:
        form = self.layout.answers
        return form.write_outputs(Answers(np.empty((0, len(form.classes))), np.empty((0, form.width))))


def _find_candidates(model: Any, layout: Layout) -> tuple[str, ...]:
    """Sites of 0.5 refuse a layout with a new field, so these come from the model.

    The layout does not say whether the user has named the columns. So no row may be refused, and the highest values
    are left out.
    """
    first = steps_of(model)[0]
    if library_of(first) != "lightgbm":
        return ()
    columns = layout.inputs.columns
    names = {
        at: column.name
        for at, column in enumerate(columns)
        if column.type == (CLASS if column.dtype == CATEGORY else NUMBER)
    }
    listed = [at for at, column in enumerate(columns) if column.dtype == CATEGORY]
    booster = first if is_kind(first, "Booster") else first.booster_
    return list_category_candidates(booster, names, listed)
