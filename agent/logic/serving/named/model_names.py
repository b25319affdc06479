"""The note of a trained model: its columns, how they become its inputs, and what its output means."""

import math
import re
import unicodedata
import zlib
from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, is_dataclass, replace
from functools import cached_property, lru_cache
from itertools import chain
from typing import Any, Final, TypeAlias

import orjson

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.cell_values import OTHERS, ClassNumbers, composed
from agent.logic.bundles.notation import Notation
from agent.logic.serving.model_signature import Signature, signature_of_metadata
from agent.logic.serving.named.spelling import UNKNOWN_SPELLING, Spelling, read_spelling

NOTE: Final = "atoll.names"
NOTE_BYTES_MAX: Final = 36_000
"""As a string in JSON; with the other notes it fits into the 64 KiB of a model's metadata."""
PERSON_FIELDS: Final = "atoll.person_fields"
"""Beside the note in a model's metadata: a JSON list of the columns in which the asked site expects a person's key."""
UNPACKED_BYTES_MAX: Final = 400_000
"""Of a compressed note; enough for some 3,000 columns."""
KNOWN_MAX: Final = 256
"""The most parsed notes that are cached; more than the trained models in use at a site."""
NUMBER, INTEGER, DATE, CLASS, TEXT, IMAGE = "number", "integer", "date", "class", "text", "image"
BOOLEAN: Final = "boolean"
NEEDS_UPGRADE: Final = "its job has a function predict, which this site can serve after an upgrade"
INHERITS: Final = "it answers like the version that it replaces, which this site can do after an upgrade"
HAS_TYPES: Final = "its classes are no texts, which this site can answer after an upgrade"
IS_PACKED: Final = "its names are compressed, which this site can read after an upgrade"
ANY_COLUMN: Final = "*"
AS_TEXT: Final = "class as text"
"""The whole answer is a class, in plain text for the clients that accept it."""
_ACCENTS: Final = re.compile("[\u0300-\u036f]")
_CODE: Final = re.compile(r"(-?)([0-9]+)(?:\.([0-9]+))?")

Cell: TypeAlias = float | str
"""A cell as the table stores it: a class is its number, a date its days since 1970, and a missing number NaN."""


@dataclass(frozen=True)
class Column:
    """A column that the model needs."""

    name: str
    type: str
    form: str = ""
    """How ``load`` gets it, if not as usual: ``float64``; ``file`` for a text that is not stripped; an image's kind."""
    classes: tuple[str, ...] = ()
    may_be_missing: bool = False
    is_exact: bool = False
    """Another spelling of a class is another class, as in the library that the model comes from.

    For a text, it means that this is a category which the library gets as it is. A missing one becomes empty.
    """
    notation: int = 0
    """The ``Notation`` of its numbers or dates in the training data; 0 if that is not known."""
    may_be_infinite: bool = False
    """A number of any size is passed on, because the model's own library judges it."""
    spelling: Spelling = UNKNOWN_SPELLING

    @cached_property
    def refuses_rounding(self) -> bool:
        """See ``Notation.REFUSES_ROUNDING``."""
        return bool(self.notation & Notation.REFUSES_ROUNDING)

    @cached_property
    def exact_numbers(self) -> Mapping[str, int]:
        """The numbers of its classes, as they are spelt and as a data set stores them."""
        spelt = {name: number for number, name in enumerate(self.classes)}
        return {composed(name).strip(): number for name, number in spelt.items()} | spelt

    def find_near_miss(self, text: str) -> str | None:
        """Return a class that differs from the text only in letter case, blanks, accents, a final mark or zeros."""
        letters = _reduce_to_letters(text)
        alike = self.find_codes(letters)
        if self.has_mixed_codes:
            alike = [name for name in alike if ("." in name) == ("." in letters)]
        return self._classes_by_letters.get(letters) or next(iter(alike), None)

    def find_codes(self, text: str) -> Sequence[str]:
        """Return the classes that are the same number as the text, such as 0107 and 107.0 for 107."""
        return self._classes_by_number.get(_strip_zeros(text), ())

    @cached_property
    def _classes_by_number(self) -> Mapping[str, Sequence[str]]:
        found: dict[str, list[str]] = {}
        for name in self.classes:
            if number := _strip_zeros(name.strip()):
                found.setdefault(number, []).append(name)
        return found

    @cached_property
    def _classes_by_letters(self) -> Mapping[str, str]:
        return {_reduce_to_letters(name): name for name in self.classes if name not in ("", OTHERS)}

    @cached_property
    def classes_in_csv(self) -> Mapping[str, str]:
        """Its classes by what is left of them in CSV, whose reader unifies line ends and drops null characters."""
        return {re.sub(r"\r\n?", "\n", name).replace("\0", ""): name for name in self.classes}

    @cached_property
    def has_mixed_codes(self) -> bool:
        """Whether it has classes like both 486 and 428.0, as diagnoses do. Then each spelling is a code of its own."""
        points = {"." in name for name in self.classes if name.replace(".", "").isdecimal()}
        return points == {False, True}

    @cached_property
    def code_width(self) -> int:
        """The length of its shortest class of digits, to which zeros fill codes such as postcodes."""
        return min((len(name) for name in self.classes if name.isdecimal()), default=0)

    @cached_property
    def has_padded_codes(self) -> bool:
        """Whether it has a class such as 01."""
        return any(name.isdecimal() and name.startswith("0") and name != "0" for name in self.classes)

    @cached_property
    def numbers(self) -> ClassNumbers:
        """The numbers of its classes."""
        return ClassNumbers(self.classes)


class Term(Struct):
    """One element of an input: a constant, a multiple of a column plus a constant, or a value for each class."""

    column: str = ""
    scale: float = 1.0
    offset: float = 0.0
    missing: float | None = None
    """Its value if the cell is missing; None: NaN."""
    by_class: tuple[float, ...] = ()
    text_steps: tuple[str, ...] = ()
    """If not empty, the element is the column's text after these steps of ``text_steps.py``."""

    def value(self, row: Mapping[str, Any]) -> float:
        """Compute it for a row."""
        if not self.column:
            return self.offset
        cell: float = row[self.column]
        if self.by_class:
            return self.by_class[int(cell)]
        if math.isnan(cell):
            return math.nan if self.missing is None else self.missing
        is_unchanged = self.scale == 1 and not self.offset  # long integers keep their digits
        return cell if is_unchanged else self.scale * cell + self.offset


class Prediction(Struct):
    """What one output of the model means: scores of ``classes``, or ``values``."""

    output: int
    """Its place among the outputs."""
    classes: tuple[str, ...] = ()
    """With two classes, there may be a single score, which is that of the second class."""
    is_logits: bool = False
    """False: the scores are probabilities."""
    values: tuple[Term, ...] = ()
    """For each element, the column that it predicts; scale and offset lead to that column's unit."""
    target: str = ""
    """The column that has the ``classes``."""
    units: tuple[Term, ...] = ()
    """Like ``values``, but for the targets that the job evaluates with. This field and ``target`` are needed only to
    check the answers.
    """


class Entry(Struct):
    """One part of what a job's ``predict`` returns."""

    path: tuple[str, ...]
    """The entry's name, preceded by the names of the dicts that contain it."""
    classes: tuple[str, ...] = ()
    """If not empty, the entry holds the numbers, the names or the probabilities of these classes."""
    is_probabilities: bool = False


@dataclass(frozen=True)
class ModelNames:
    """The note in a trained model's file that names its columns and outputs."""

    columns: tuple[Column, ...] = ()
    prediction: Prediction | None = None
    """None: the outputs are returned as they are."""
    terms: Mapping[str, tuple[Term, ...]] = field(default_factory=dict)
    """The elements of a row of each input; empty if the code has to compute them."""
    code: str = ""
    """Digest of that code."""
    unused: tuple[tuple[Column, Cell], ...] = ()
    """Columns that the code reads and the model does not need, such as the target, each with a made-up cell."""
    tensors_only: str = ""
    """Why the model takes only tensors, and no columns."""
    entries: tuple[Entry, ...] = ()
    """What the job's ``predict`` returns. With ``terms``, the file computes it, and has an output for each."""
    layout: str = ""
    """If ``predict`` runs as code: how the file's outputs are nested in what it gets from the model, as JSON."""
    unread: tuple[str, ...] = ()
    """Columns that are accepted and ignored, because the replaced version took them; it may have ``ANY_COLUMN``."""
    argument: str = ""
    """That version's name for its only argument, which is the only column. Requests need not name it."""
    template: str = ""
    """That version's answer, as a JSON list. Each field has its path, a conversion, and its path in the own answer."""
    rows_max: int = 0
    """The most rows of a request, if each takes much memory inside the model."""
    class_type: str = ""
    """``INTEGER``, ``NUMBER`` or ``BOOLEAN`` if the answered class has that type; otherwise it is a text."""
    keeps_digits: bool = False
    """The numbers of an answer are not rounded to the digits of float32."""
    has_text_labels: bool = False
    """The library's own labels are texts, even if they look like numbers."""
    mixes_rows: bool = False
    """The answer for a row depends on the other rows of its request, so a client must not divide a table."""
    category_candidates: tuple[str, ...] = ()
    """See ``open_categories``: the columns that may have lists, in order."""
    person_fields: tuple[str, ...] = ()
    """Not in a file: the columns in which the asked site expects a person's key."""

    @cached_property
    def fields(self) -> list[tuple[tuple[str, ...], str, tuple[str, ...]]]:
        """The parsed ``template``."""
        found = orjson.loads(self.template or "[]")
        return [(tuple(map(str, path)), str(how), tuple(map(str, source))) for path, how, source in found]

    @cached_property
    def columns_by_name(self) -> Mapping[str, Column]:
        """The ``columns``. What follows from them is cached, because every request needs it."""
        return {column.name: column for column in self.columns}

    @cached_property
    def column_types(self) -> frozenset[str]:
        """The types that occur among the ``columns``."""
        return frozenset(column.type for column in self.columns)

    @cached_property
    def refuses_rounding(self) -> bool:
        """Whether one of the ``columns`` does."""
        return any(column.refuses_rounding for column in self.columns)

    @cached_property
    def text_inputs(self) -> frozenset[str]:
        """The inputs that take prepared texts."""
        return frozenset(name for name, terms in self.terms.items() if any(term.text_steps for term in terms))

    @cached_property
    def unchanged_inputs(self) -> Mapping[str, list[str]]:
        """For each input that consists of cells as they are, the names of their columns."""
        return {
            name: [term.column for term in terms]
            for name, terms in self.terms.items()
            if all(term == Term(term.column) for term in terms)
        }

    @property
    def answers_text(self) -> bool:
        """See ``AS_TEXT``."""
        return [how for _, how, _ in self.fields] == [AS_TEXT]

    @property
    def has_room_for_own_keys(self) -> bool:
        """False if the inherited answer is a bare value, or probabilities whose keys must all be classes."""
        return all(path for path, _, _ in self.fields)

    def as_trained(self) -> "ModelNames":
        """Return the note without what the model has inherited."""
        return replace(self, unread=(), argument="", template="", person_fields=())

    def with_person_fields(self, names: Sequence[str]) -> "ModelNames":
        """Return the note at a site that collects these columns, although the model may not read them."""
        return replace(self, unread=(*self.unread, *names), person_fields=tuple(names))

    def written(self) -> str:
        """Return the note's text."""
        # Versions that do not know ``entries`` or ``template`` must not answer without them.
        note = {"tensors_only": NEEDS_UPGRADE, "predict": self} if self.entries else self
        if self.template:
            note = {"tensors_only": INHERITS, "inherited": self}
        if self.class_type:
            note = {"tensors_only": HAS_TYPES, "inherited": replace(self, template=self._write_typing_template())}
        return orjson.dumps(note, _without_defaults, orjson.OPT_PASSTHROUGH_DATACLASS).decode()

    @property
    def class_keys(self) -> list[str]:
        """The keys of an answer to which ``class_type`` applies."""
        return [entry.path[0] for entry in self.entries if entry.classes] or [CLASS]

    def _write_typing_template(self) -> str:
        """Release 0.4 does not know ``class_type``, but converts a class in the same way if a template says so."""
        how = f"class as {BOOLEAN if self.class_type == BOOLEAN else INTEGER}"
        keys = dict.fromkeys([entry.path[0] for entry in self.entries] or [CLASS, "probabilities"])
        return orjson.dumps([([key], how if key in self.class_keys else "", [key]) for key in keys]).decode()


def packed(note: str) -> str:
    """Compress a note that is too long."""
    if fits(note) or len(note.encode()) > UNPACKED_BYTES_MAX:
        return note
    return orjson.dumps(
        {"tensors_only": IS_PACKED, "packed": b64encode(zlib.compress(note.encode())).decode()}
    ).decode()


def fits(note: str) -> bool:
    """Whether a note is short enough for a model's metadata."""
    return len(orjson.dumps(note)) <= NOTE_BYTES_MAX


def names_of(signature: Signature, ignored: Sequence[str] = ()) -> ModelNames | None:
    """Return the names of a model; None if it has none that this version can read.

    The ``ignored`` columns are added to ``ModelNames.unread``.
    """
    for key, note in signature.notes:
        if key == NOTE:
            return _read_with_ignored(note, tuple(ignored)) if ignored else read_names(note)
    return None


@lru_cache(KNOWN_MAX)
def _read_with_ignored(note: str, ignored: tuple[str, ...]) -> ModelNames | None:
    names = read_names(note)
    if names is None:
        return None
    return names.with_person_fields(ignored)


@lru_cache(KNOWN_MAX)
def read_names(note: str) -> ModelNames | None:
    """Read a note, which any pushed file may have; None if it is something else."""
    try:
        found = orjson.loads(note)
        if "packed" in found:
            found = orjson.loads(zlib.decompressobj().decompress(b64decode(found["packed"]), UNPACKED_BYTES_MAX))
        found = found.get("inherited") or found.get("predict", found)
        names = ModelNames(
            tuple(map(_column, found.get("columns", ()))),
            _prediction(found["prediction"]) if "prediction" in found else None,
            {name: tuple(map(_term, some)) for name, some in found.get("terms", {}).items()},
            str(found.get("code", "")),
            tuple((_column(column), cell) for column, cell in found.get("unused", ())),
            str(found.get("tensors_only", "")),
            tuple(map(_entry, found.get("entries", ()))),
            str(found.get("layout", "")),
            tuple(map(str, found.get("unread", ()))),
            str(found.get("argument", "")),
            "" if found.get("class_type") else str(found.get("template", "")),
            int(found.get("rows_max", 0)),
            class_type=str(found.get("class_type", "")),
            keeps_digits=bool(found.get("keeps_digits")),
            has_text_labels=bool(found.get("has_text_labels")),
            mixes_rows=bool(found.get("mixes_rows")),
            category_candidates=tuple(map(str, found.get("category_candidates", ()))),
        )
        return names if _is_consistent(names) else None
    except (AttributeError, LookupError, TypeError, ValueError, zlib.error):
        return None


@lru_cache(KNOWN_MAX)
def needs_code(metadata: str) -> bool:
    """Whether the model with this metadata needs its job's code to answer for a row."""
    try:
        names = names_of(signature_of_metadata(metadata)) if NOTE in metadata else None
    except Malformed:
        return False
    return names is not None and bool(names.code)


def load_version(version: str) -> str:
    """Return the name of the version that runs the job's code for a trained version.

    It is a version of the same model, so that the model's tokens and policies hold for it.
    """
    return f"{version}-load"[-64:].lstrip("._-")


def _reduce_to_letters(text: str) -> str:
    return "".join(_ACCENTS.sub("", unicodedata.normalize("NFKD", text)).casefold().split()).rstrip(".,;")


def _strip_zeros(text: str) -> str:
    """Return a number without the zeros that fill it; empty for any other text."""
    if not (found := _CODE.fullmatch(text)):
        return ""
    sign, whole, fraction = found.groups("")
    return f"{sign}{whole.lstrip('0')}.{fraction.rstrip('0')}"


def _without_defaults(value: object) -> dict[str, object]:
    assert is_dataclass(value), "all else in a note is JSON"
    return {
        field.name: found
        for field in fields(value)
        if (found := getattr(value, field.name)) != ({} if field.default is MISSING else field.default)
    }


def _column(found: Any) -> Column:
    return Column(
        str(found["name"]),
        str(found["type"]),
        str(found.get("form", "")),
        tuple(map(str, found.get("classes", ()))),
        bool(found.get("may_be_missing")),
        bool(found.get("is_exact")),
        notation=int(found.get("notation", 0)),
        may_be_infinite=bool(found.get("may_be_infinite")),
        spelling=read_spelling(found.get("spelling", {})),
    )


def _term(found: Any) -> Term:
    missing = found.get("missing")
    return Term(
        str(found.get("column", "")),
        float(found.get("scale", 1)),
        float(found.get("offset", 0)),
        None if missing is None else float(missing),
        tuple(map(float, found.get("by_class", ()))),
        tuple(map(str, found.get("text_steps", ()))),
    )


def _prediction(found: Any) -> Prediction:
    return Prediction(
        int(found["output"]),
        tuple(map(str, found.get("classes", ()))),
        bool(found.get("is_logits")),
        tuple(map(_term, found.get("values", ()))),
        str(found.get("target", "")),
        tuple(map(_term, found.get("units", ()))),
    )


def _entry(found: Any) -> Entry:
    path, classes = (tuple(map(str, found.get(key, ()))) for key in ("path", "classes"))
    return Entry(path, classes, bool(found.get("is_probabilities")))


def _is_consistent(names: ModelNames) -> bool:
    has_known_types = all(column.type in (NUMBER, INTEGER, DATE, CLASS, TEXT, IMAGE) for column in names.columns)
    has_terms_or_code = not names.columns or bool(names.terms) != bool(names.code)
    has_sources = all(entry.path for entry in names.entries) and all(source for _, _, source in names.fields)
    does_argument_fit = not names.argument or len(names.columns) == 1
    coded = {column.name for column in names.columns if column.type in (NUMBER, CLASS)}
    do_columns_fit = _do_terms_fit_columns(names) and all(name in coded for name in names.category_candidates)
    return has_known_types and do_columns_fit and has_terms_or_code and has_sources and does_argument_fit


def _do_terms_fit_columns(names: ModelNames) -> bool:
    sizes = {column.name: len(column.classes) for column in names.columns if column.type not in (TEXT, IMAGE)}
    texts = {column.name for column in names.columns if column.type == TEXT}
    for term in chain.from_iterable(names.terms.values()):
        if term.text_steps:
            has_repeated_step = len({*term.text_steps}) != len(term.text_steps)
            if term.column not in texts or has_repeated_step:
                return False
        elif term.column and sizes.get(term.column) != len(term.by_class):
            return False
    return True
