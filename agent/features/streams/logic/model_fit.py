"""Checks a stream against its model: by the metadata, and by the answers if that lists no classes."""

from collections.abc import Collection
from difflib import get_close_matches
from typing import Final

from agent.foundation.errors import UsageError
from agent.logic.bundles.cell_values import find_label, trim_label
from agent.logic.serving.model_answers import Result, class_names
from agent.logic.serving.model_signature import Signature
from agent.logic.serving.named.model_names import ModelNames, names_of
from agent.logic.serving.onnx.ultralytics_signature import picture_signature
from agent.wire.documents.stream import LABEL_CHARS_MAX, LABELS_MAX, Stream

CLASSES_SHOWN: Final = 8
ANSWERS_MIN: Final = 10
"""Answers with only other classes, after which the stream's classes are doubted."""
DOUBTED_S: Final = 86_400.0
"""The doubt ends, because a class may just be rare."""
SIMILAR: Final = 0.87
"""Above the similarity of "normal" and "abnormal"."""


class ModelMismatch(UsageError):
    """The stream can give no right events with this version of its model."""


def check_fit(stream: Stream, signature: Signature) -> str:
    """Return a warning if the model lacks classes of the stream; raise ``ModelMismatch`` if nothing could count."""
    model = f"{signature.name}:{signature.version}"
    names = names_of(signature)
    task = dict((picture_signature(signature) or signature).notes).get("task", "")
    predicted = names.prediction.classes if names and names.prediction and not names.entries else ()
    if stream.events == "tracks" and (predicted or task.endswith("classification")):
        mend = 'use a detector, or set events = "changes"'
        raise ModelMismatch(f'events = "tracks" needs boxes, and {model} is a classifier', mend=mend)
    if task == "depth-estimation":
        mend = "call it from a Python model that returns a few values"
        raise ModelMismatch(f"{model} returns only images, which events never hold", mend=mend)
    known = listed_classes(stream, signature)
    spellings = {*known, *map(trim_label, known)}
    if not known or not (unknown := [name for name in stream.classes if name not in spellings]):
        return ""
    nearest = get_close_matches(unknown[0].lower(), known, CLASSES_SHOWN, 0)
    what = f"{model} has no class {', '.join(map(repr, unknown[:CLASSES_SHOWN]))}"
    why = f"it has {', '.join(nearest)}{' and others' if len(known) > len(nearest) else ''}"
    if len(unknown) == len(stream.classes):
        raise ModelMismatch(what, why=why, mend="correct the stream's `classes`")
    return f"{what}: {why}"


def listed_classes(stream: Stream, signature: Signature) -> Collection[str]:
    """Return the classes that the stream can get from the model; none if the metadata does not tell."""
    names = names_of(signature)
    if names is not None:
        return _list_named_classes(names, stream.answer_field)
    if stream.answer_field:
        return ()
    notes = tuple(("labels" if key == "box_labels" else key, text) for key, text in signature.notes)
    return class_names(notes).values()


def _list_named_classes(names: ModelNames, answer_field: str) -> Collection[str]:
    if names.template:
        return ()
    if names.entries:
        chosen = [entry for entry in names.entries if answer_field in ("", ".".join(entry.path))]
        if len(chosen) == 1:
            return chosen[0].classes
    elif names.prediction:
        return names.prediction.classes
    return ()


class SeenClasses:
    """The classes that one version of a model has answered with."""

    def __init__(self, wanted: Collection[str], now: float) -> None:
        self.names: set[str] = set()
        self._wanted = wanted
        self._began_at = now
        self._suspect_answers = 0
        self._is_confirmed = not wanted

    def add(self, result: Result) -> None:
        """Take an answer."""
        if self._is_confirmed:
            return
        names = {found.label for found in result.detections or ()} if result.label is None else {result.label}
        self._is_confirmed = any(find_label(name, self._wanted) is not None for name in names)
        if len(self.names) < LABELS_MAX:
            self.names |= {name[:LABEL_CHARS_MAX] for name in names}
        if result.label is None:
            self._suspect_answers += result.detections != ()
        # A classifier may rightly say "normal" for months, so only a similar spelling is suspect.
        elif get_close_matches(result.label.lower(), [name.lower() for name in self._wanted], 1, SIMILAR):
            self._suspect_answers = ANSWERS_MIN

    def are_doubtful(self, now: float) -> bool:
        """Whether the wanted classes seem not to be the model's."""
        return not self._is_confirmed and self._suspect_answers >= ANSWERS_MIN and now - self._began_at < DOUBTED_S
