"""The outputs of a model that its library serves, and their names in an answer."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import orjson

from agent.features.tables.workers.columns import class_name, trim_names
from agent.features.tables.workers.naming import rename
from agent.features.tables.workers.options import TableOptions
from agent.features.tables.workers.predictor import Answers, Predictor
from agent.logic.bundles.column_kinds import column_name
from agent.logic.serving.named.model_names import BOOLEAN, INTEGER, NUMBER, Column, Entry, ModelNames, Prediction, Term


@dataclass(frozen=True, slots=True)
class AnswerForm:
    """For all that can be converted, the outputs are those of the ONNX file."""

    classes: Sequence[Sequence[str]]
    """The names of each target's classes."""
    class_type: str
    """See ``ModelNames.class_type``."""
    width: int
    """The columns of ``Answers.numbers``."""
    dtype: str
    has_class_outputs: bool
    target: str
    has_text_labels: bool = False

    @property
    def has_probabilities(self) -> bool:
        """Whether ``Answers.numbers`` has a column for each class."""
        return self.width == sum(map(len, self.classes))

    def write_outputs(self, answers: Answers) -> dict[str, Any]:
        """Return the tensors by name."""
        numbers = answers.numbers.astype(self.dtype)
        if not self.has_class_outputs:
            return {"probabilities" if self.classes else "value": numbers}
        outputs = dict(zip(self._name_targets("class"), answers.places.T.astype(np.int64), strict=True))
        for at, column in enumerate(numbers.T):
            outputs[f"probability_{at}" if self.has_probabilities else "decision_function"] = column
        return {name: np.ascontiguousarray(column) for name, column in outputs.items()}

    def name_outputs(self, names: ModelNames) -> ModelNames:
        """Add the meaning of the outputs to a model's note."""
        if self.target:
            names = replace(names, unused=((Column(self.target, NUMBER), 0),))
        if self.has_class_outputs:
            names = replace(names, entries=self._list_entries())
        elif self.classes:
            names = replace(names, prediction=Prediction(0, tuple(self.classes[0])))
        else:
            values = _number_names(self.target or "value", self.width)
            names = replace(names, prediction=Prediction(0, values=tuple(map(Term, values))))
        return self.add_types(names)

    def add_types(self, names: ModelNames) -> ModelNames:
        """Have the answers keep the type of the labels, and all digits."""
        return replace(names, class_type=self.class_type, keeps_digits=True, has_text_labels=self.has_text_labels)

    def _list_entries(self) -> tuple[Entry, ...]:
        keys = self._name_targets("class")
        entries = [Entry((key,), tuple(classes)) for key, classes in zip(keys, self.classes, strict=True)]
        if self.has_probabilities:
            for key, classes in zip(self._name_targets("probabilities"), self.classes, strict=True):
                entries += [Entry((key, name)) for name in classes]
        elif self.width:
            entries.append(Entry(("decision_function",)))
        return tuple(entries)

    def _name_targets(self, key: str) -> list[str]:
        return _number_names(key, len(self.classes))


def write_labels(names: ModelNames, classes: Sequence[str]) -> dict[str, str]:
    """Return the note that names the class numbers, unless readers would take a label such as 2 for such a number."""
    are_places = [*classes] == [*map(str, range(len(classes)))]
    if not classes or (names.class_type in (INTEGER, NUMBER) and not are_places):
        return {}
    return {"labels": orjson.dumps(classes).decode()}


def are_text_labels(labels: Sequence[object], names: Sequence[str]) -> bool:
    """Whether the names of the classes are the library's own texts, which a client could take for another type.

    Other models need no such note, and so keep the bytes that release 0.5 has published.
    """
    is_ambiguous = any(not isinstance(_parse_label(name.capitalize()), str) for name in names)
    return is_ambiguous and all(isinstance(label, str) for label in labels) and [*labels] == [*names]


def choose_form(predictor: Predictor, answers: Answers, options: TableOptions, *, has_rows: bool) -> AnswerForm:
    """Return the form for a model that has given these answers."""
    given, target = options.classes, options.target
    own = [trim_names(labels) if options.is_as_of_0_5 else [*map(class_name, labels)] for labels in predictor.classes]
    if not own:
        rename("classes", [], given)
    classes = [rename("classes", names, given) for names in own]
    # Programs for release 0.4 push without rows, and expect a classifier's class as a text.
    keeps_type = has_rows or predictor.finds_outliers or predictor.finds_clusters or len(classes) > 1
    class_type = ""
    if keeps_type and [*map(list, classes)] == own:
        class_type = _find_type([label for labels in predictor.classes for label in labels])
    elif keeps_type:
        class_type = _find_type([*map(_parse_label, given)])
    is_told = predictor.chooses_most_probable and (answers.numbers.argmax(axis=1) == answers.places[:, 0]).all()
    width = answers.numbers.shape[1]
    has_class_outputs = bool(classes) and not is_told
    has_text_labels = keeps_type and bool(classes) and not class_type
    if classes and not keeps_type and not options.is_as_of_0_5:
        has_text_labels = are_text_labels(predictor.classes[0], classes[0])
    return AnswerForm(
        classes, class_type, width, answers.numbers.dtype.name, has_class_outputs, column_name(target), has_text_labels
    )


def _number_names(name: str, count: int) -> list[str]:
    return [name] if count == 1 else [f"{name}_{at}" for at in range(count)]


def _parse_label(name: str) -> object:
    if re.fullmatch(r"0|-?[1-9][0-9]{0,17}", name):
        return int(name)
    return {"True": True, "False": False}.get(name, name)


def _find_type(labels: Sequence[object]) -> str:
    for kind, name in ((bool, BOOLEAN), (int, INTEGER), (float, NUMBER)):
        if {*map(type, labels)} == {kind}:
            return name
    return ""
