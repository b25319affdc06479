"""What the positions and codes in a model's tensors mean, so that two versions can be compared.

A meaning is a set of facts, such as "the code of 'Oslo' at element 0 is 1". Two versions differ if they contradict
each other. An appended class or category contradicts nothing. Neither does a version whose inputs have another shape,
because it refuses the earlier requests anyway.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import lru_cache
from typing import Final, TypeAlias

import orjson

from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.cell_values import OTHERS, trim_label
from agent.logic.serving.model_signature import PLATFORM, Signature
from agent.logic.serving.named.model_names import ModelNames, Term, names_of
from agent.logic.serving.onnx.class_labels import labels_in

CACHED_MAX: Final = 32
"""Meanings that are cached; that of a wide model takes a megabyte."""
_UNNAMED: Final = re.compile(r"(?:x|f|column_|value_)?\d+|value")
"""What the libraries and the push call a column without a name."""

Fingerprint: TypeAlias = Mapping[str, str]
"""The facts as hashes, so that a site stores no names from a model that it may not have."""
_Facts: TypeAlias = Iterator[tuple[str, str]]


class TensorMeaning(Struct):
    """The meaning of one version's tensors."""

    shapes: str
    """Those of its inputs."""
    facts: Mapping[str, str]
    """Each value by its subject; empty if the model has no names."""

    def fingerprint(self) -> Fingerprint:
        """Return what ``find_change`` compares with."""
        return {_hash(self.shapes + subject): _hash(value) for subject, value in self.facts.items()}

    def digest(self) -> bytes:
        """Return a hash of the whole meaning."""
        return hashlib.sha256(orjson.dumps(self.fingerprint(), option=orjson.OPT_SORT_KEYS)).digest()

    def find_change(self, before: Fingerprint) -> str:
        """Describe the first fact that was different before; empty if none was."""
        for subject, value in self.facts.items():
            if before.get(_hash(self.shapes + subject)) not in (None, _hash(value)):
                return f"{subject:.200} is now {value:.200}"
        return ""


@lru_cache(CACHED_MAX)
def read_meaning(signature: Signature) -> TensorMeaning:
    """Read the meaning from a model's names, or from the labels of an ONNX file."""
    shapes = str(sorted(spec.shape[1:] for spec in signature.inputs))
    facts: dict[str, str] = {}
    names = names_of(signature)
    if names is not None:
        facts.update(_describe_inputs(names))
        facts.update(_describe_outputs(names))
    elif signature.platform == PLATFORM:
        facts.update(_describe_classes(labels_in(dict(signature.notes))))
    return TensorMeaning(shapes, facts)


def _describe_inputs(names: ModelNames) -> _Facts:
    categories = {column.name: column.classes for column in names.columns}
    first_places: dict[str, str] = {}
    coded: defaultdict[str, list[Sequence[float]]] = defaultdict(list)
    for tensor, terms in names.terms.items():
        suffix = f" of {tensor!r}" if len(names.terms) > 1 else ""
        for index, term in enumerate(terms):
            if not term.column:
                continue
            place = f"element {index}{suffix}"
            yield from _describe_column(place, term)
            if _are_own_numbers(categories[term.column], term.by_class):
                yield place, _describe_scale(term)
                continue
            yield place, "a category's code"
            first_places.setdefault(term.column, place)
            coded[term.column].append(term.by_class)
    for column, elements in coded.items():  # a one-hot column has several elements
        codes = [", ".join(f"{value:g}" for value in values) for values in zip(*elements, strict=True)]
        yield from _describe_codes(first_places[column], categories[column], codes)
    if names.code:  # the job's code makes the tensors of these numbers
        for column, classes in categories.items():
            yield from _describe_codes(f"column {column!r}", classes, [*map(str, range(len(classes)))])


def _are_own_numbers(categories: Sequence[str], codes: Sequence[float]) -> bool:
    """Whether the tensor has the column's value itself, like the number of a month."""
    pairs = zip(categories, codes, strict=True)
    try:
        return all(float(name) == code for name, code in pairs if name not in ("", OTHERS))
    except ValueError:
        return False


def _describe_codes(place: str, categories: Sequence[str], codes: Sequence[str]) -> _Facts:
    first_categories: dict[str, str] = {}
    for category, code in zip(categories, codes, strict=True):
        first_categories.setdefault(code, category)
        yield f"the code of {category!r} at {place}", code
    for code, category in first_categories.items():
        yield f"code {code} at {place}", repr(category)


def _describe_column(place: str, term: Term) -> _Facts:
    if not _UNNAMED.fullmatch(term.column):
        yield f"the column at {place}", repr(term.column.replace(" ", "_"))  # as LightGBM spells it


def _describe_scale(term: Term) -> str:
    """Training finds scale and offset by trial, so their last digits mean nothing."""
    offset = round(term.offset, 6) + 0.0  # never -0
    return f"a number with scale {term.scale:.4g} and offset {offset:.4g}"


def _describe_outputs(names: ModelNames) -> _Facts:
    classes = {entry.classes: ".".join(entry.path) for entry in names.entries if entry.classes}
    if names.prediction is not None:
        yield from _describe_classes(_number_classes(names.prediction.classes))
        for index, term in enumerate(names.prediction.values):
            place = f"element {index} of the response"
            yield from _describe_column(place, term)
            yield place, _describe_scale(term)
    for labels, path in classes.items():
        yield from _describe_classes(_number_classes(labels), f" of {path!r}" if len(classes) > 1 else "")


def _number_classes(classes: Sequence[str]) -> dict[int, str]:
    """Pushes of release 0.5 normalized the labels, so the same model must not seem to have other classes now."""
    return {index: trim_label(label) for index, label in enumerate(classes)}


def _describe_classes(labels: Mapping[int, str], suffix: str = "") -> _Facts:
    for index, label in labels.items():
        # Giving names to the classes 0, 1, 2 changes nothing.
        kind = "number" if label.removeprefix("-").isdecimal() else "name"
        yield f"the {kind} of class {index}{suffix}", repr(label)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
