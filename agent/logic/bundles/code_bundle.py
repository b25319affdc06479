"""The code of a job: source files and what they need, as one blob that sites approve by its digest."""

import io
import json
import re
import tokenize
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.column_kinds import TYPES, toml_key
from agent.logic.bundles.locked_wheels import WHEELS_MAX, Wheel, check_lock
from agent.logic.bundles.process_limits import PROCESSES_MAX, RANKS_MAX
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted, pack, unpack

BUNDLE_BYTES_MAX: Final = 4 << 20
"""Source code and small tables; a person should be able to read it. Models are blobs of their own."""
FILES_MAX: Final = 200
RECIPE: Final = "code"
"""``Job.recipe`` of jobs with their own code; older sites answer that they have no such recipe."""

CHECKPOINT: Final = "checkpoint"
"""The optional parameter of ``train`` in which the site passes the path of a file for checkpoints."""
ROUND: Final = "round"
"""The optional parameter of ``train`` in which the site passes the round's number. Code submitted with earlier versions
gets its default, or the job's value of that name, instead.
"""
RUN: Final = "run"
"""As ``ROUND``, for the object that holds the training's state between rounds (``agent.workers.training.run``)."""

WORD_CHARS_MAX: Final = 32
"""The same limit as for the names of metrics."""
ARGUMENTS_CHARS_MAX: Final = 10_000
TEXT_CHARS_MAX: Final = 200
CLASSES_MAX: Final = 10_000
TYPED_COLUMNS_MAX: Final = 1000
NEEDS_TYPES: Final = "a version of Atoll that knows types in job files"
"""A marker in the packed ``needs`` of a bundle with ``types``. It makes versions that would ignore ``types`` refuse the
job.
"""
NEEDS_GROUPS: Final = "a version of Atoll that knows group_column in job files"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``group_column``."""
NEEDS_ROUNDS: Final = "a version of Atoll that knows patience, start, evaluate_only and the round's number"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``controls_rounds``."""
NEEDS_BASE_FOLDER: Final = "a version of Atoll that knows a folder as base"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``has_base_folder``."""
NEEDS_PREDICT: Final = "a version of Atoll that knows the function predict"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``has_predict``."""
NEEDS_DETECTOR: Final = "a version of Atoll that knows the recipe detector"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``is_detector``."""
NEEDS_FITTED: Final = "a version of Atoll that knows fitted models beside code"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``fitted``."""
NEEDS_LARGE_FILES: Final = "a version of Atoll that takes a base or start of more than 8 GiB or 8,000 tensors"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``has_large_files``."""
NEEDS_TYPED_INPUTS: Final = "a version of Atoll that gives parameters their declared types"
"""A marker like ``NEEDS_TYPES``, for a bundle with ``has_typed_inputs``."""
_MARKERS: Final = (
    NEEDS_TYPES,
    NEEDS_GROUPS,
    NEEDS_ROUNDS,
    NEEDS_BASE_FOLDER,
    NEEDS_PREDICT,
    NEEDS_DETECTOR,
    NEEDS_FITTED,
    NEEDS_LARGE_FILES,
    NEEDS_TYPED_INPUTS,
)
REQUIREMENTS: Final = "requirements.txt"
FITTED_ENDINGS: Final = (".skops", ".json", ".ubj", ".txt", ".cbm", ".model", ".bin", ".xgb", ".lgb", ".cb")
"""Nobody reads a fitted model before approving it, so its name must not let Python import it."""
HASH_SEED: Final = "1"
"""``PYTHONHASHSEED`` wherever a job's code runs, so that ``hash`` of a text and the order of a set are the same at all
sites.
"""

Text = Annotated[str, AtMost(TEXT_CHARS_MAX)]


class SourceFile(Struct):
    """A file of the bundle."""

    path: Text
    """Relative, with ``/``."""
    content: Annotated[bytes, AtMost(BUNDLE_BYTES_MAX)]


class FittedFile(Struct):
    """A saved model that the code loads. Its content is in a blob of its own (``agent.logic.bundles.fitted_files``)."""

    path: Text
    sha256: Annotated[bytes, Length(32)]


class Classes(Struct):
    """A column's classes in the order of their numbers, so that the numbers agree even if a site lacks a class."""

    column: Text
    names: Annotated[tuple[Text, ...], AtMost(CLASSES_MAX)]


def declaration(classes: Mapping[str, Sequence[str]]) -> str:
    """Return the line of a job file that declares these classes, by column."""
    entries = (f"{toml_key(name)} = {json.dumps([*names], ensure_ascii=False)}" for name, names in classes.items())
    return f"classes = {{ {', '.join(entries)} }}"


class CodeBundle(Struct):
    """What the job's author signs and a site approves."""

    main: Text
    """Path of the file with ``Model``, ``load``, ``train``, ``evaluate``, ``predict`` and ``example``."""
    files: Annotated[tuple[SourceFile, ...], AtMost(FILES_MAX)]
    """Sorted by path."""
    needs: Annotated[tuple[Text, ...], AtMost(64)] = omitted(())
    """Packages that a site must have, such as ``scikit-learn==1.9.1``."""
    classes: Annotated[tuple[Classes, ...], AtMost(64)] = omitted(())
    arguments: Annotated[str, AtMost(ARGUMENTS_CHARS_MAX)] = omitted("")
    """Keyword arguments of ``train``, as a JSON object; empty: none."""
    share: Annotated[tuple[Text, ...], AtMost(64)] = omitted(())
    """Patterns of the names of the parameters that sites exchange; empty: all parameters."""
    processes: Annotated[int, Range(1, PROCESSES_MAX)] = omitted(1)
    """The number of processes that train together, at a site that allows that many."""
    time_column: Text = omitted("")
    """The column by which the rows are sorted, so that the last rows are held out; empty: any rows may be held out."""
    wheels: Annotated[tuple[Wheel, ...], AtMost(WHEELS_MAX)] = omitted(())
    """Packages for sites that lack some of ``needs``, in the order of the blob that holds them."""
    types: Annotated[tuple[tuple[Text, Text], ...], AtMost(TYPED_COLUMNS_MAX)] = omitted(())
    """Columns that do not get their default type, each with one of ``TYPES``."""
    group_column: Text = omitted("")
    """Rows with the same value in this column are held out together or not at all; empty: each row is its own group."""
    controls_rounds: bool = omitted(False)
    """Its job has ``patience``, ``start`` or ``evaluate_only``, or its ``train`` takes ``ROUND``."""
    has_base_folder: bool = omitted(False)
    """The job's base is a model's folder, whose settings are among ``files`` (``agent.logic.bundles.base_folder``)."""
    has_predict: bool = omitted(False)
    """Its ``predict`` gives the model's answers. Other code may have a function of that name for its own use."""
    many_processes: Annotated[int, Range(0, RANKS_MAX)] = omitted(0)
    """Only in the packed form: ``processes``, if that is more than older versions read. They get ``PROCESSES_MAX``."""
    is_detector: bool = omitted(False)
    """It is the recipe ``detector``, whose model is published as a push of its folder would be."""
    fitted: Annotated[tuple[FittedFile, ...], AtMost(FILES_MAX)] = omitted(())
    """The approval covers their hashes, because the code may let such a file name functions to run."""
    has_large_files: bool = omitted(False)
    """Release 0.5 would try for ever to fetch or read the job's base or start (``TensorFile.is_large``)."""
    has_typed_inputs: bool = omitted(False)
    """A model's ``answer`` gets the types that it declares. Code from release 0.6 and before relies on getting JSON."""

    @property
    def has_code(self) -> bool:
        """False if it only names packages."""
        return bool(self.fitted) or [file.path for file in self.files] != [REQUIREMENTS]

    def packed(self) -> bytes:
        """The blob's bytes."""
        used = {
            NEEDS_TYPES: self.types,
            NEEDS_GROUPS: self.group_column,
            NEEDS_ROUNDS: self.controls_rounds,
            NEEDS_BASE_FOLDER: self.has_base_folder,
            NEEDS_PREDICT: self.has_predict,
            NEEDS_DETECTOR: self.is_detector,
            NEEDS_FITTED: self.fitted,
            NEEDS_LARGE_FILES: self.has_large_files,
            NEEDS_TYPED_INPUTS: self.has_typed_inputs,
        }
        needs, many = (*self.needs, *filter(used.get, used)), self.processes if self.processes > PROCESSES_MAX else 0
        return pack(replace(self, needs=needs, processes=min(self.processes, PROCESSES_MAX), many_processes=many))


def parse_bundle(content: bytes) -> CodeBundle:
    """Parse a bundle, and check that none of its files would be written outside of the bundle's folder.

    Raises:
        Malformed: the bytes are not a valid bundle.
    """
    bundle = unpack(CodeBundle, content, BUNDLE_BYTES_MAX)
    paths = [source.path for source in bundle.files]
    if bad := next((path for path in paths if not _is_relative(path)), None):
        raise Malformed(f"the code has a file {bad!r}", why="paths are relative and printable")
    if paths != sorted(set(paths)) or bundle.main not in paths:
        raise Malformed("the code's files are not sorted, or its main file is missing")
    if any(
        not _is_utf8(source) for source in bundle.files if source.path.endswith(".py") or source.path == bundle.main
    ):
        raise Malformed("the code has a file in another encoding than UTF-8", why="it would not run as it is shown")
    for file in bundle.fitted:
        if not _is_relative(file.path) or file.path in paths or not file.path.endswith(FITTED_ENDINGS):
            raise Malformed(f"the code has a fitted model {file.path!r}", why="that is no name for one")
    check_lock(bundle.wheels)
    keyword_arguments(bundle)
    if unknown := {kind for _, kind in bundle.types} - {*TYPES}:
        raise Malformed(f"the code names the type {min(unknown)!r}", why="a newer version may know it")
    return replace(
        bundle,
        processes=max(bundle.processes, bundle.many_processes),
        many_processes=0,
        needs=tuple(need for need in bundle.needs if need not in _MARKERS),
    )


def _is_utf8(source: SourceFile) -> bool:
    """Whether Python reads the file as a person sees it: its first lines may name another encoding."""
    try:
        encoding, _ = tokenize.detect_encoding(io.BytesIO(source.content).readline)
    except SyntaxError:
        return False
    return encoding in {"utf-8", "utf-8-sig"}


def _is_relative(path: str) -> bool:
    return path.isprintable() and "\\" not in path and not {"", ".", ".."} & {*path.split("/")}


def keyword_arguments(bundle: CodeBundle) -> dict[str, Any]:
    """What ``train`` is called with, in addition to model and data.

    Raises:
        Malformed: the bundle's ``arguments`` are not a JSON object.
    """
    try:
        found = json.loads(bundle.arguments or "{}")
    except (ValueError, RecursionError):
        found = None
    if not isinstance(found, dict):
        raise Malformed("the code's arguments are not a JSON object")
    return found


class Words:
    """The identifiers and short strings in a bundle's source.

    A site may send these words to other sites, because whoever approved the bundle has read them.

    ``"auc" in words`` takes milliseconds for the largest bundle, whatever is in it: nothing is parsed.
    """

    def __init__(self, text: str) -> None:
        """``text``: all source files."""
        self._text = text

    def has_string(self, text: str) -> bool:
        """Whether ``text`` stands in the source between quotes."""
        return f'"{text}"' in self._text or f"'{text}'" in self._text

    def casefold(self) -> "Words":
        """The same words in lower case, as the names of columns are."""
        return Words(self._text.casefold())

    def __contains__(self, word: str) -> bool:
        """Whether ``word`` stands in the source, as an identifier or between quotes."""
        if not 0 < len(word) <= WORD_CHARS_MAX or not word.isprintable():
            return False
        if self.has_string(word):
            return True
        return word.isidentifier() and re.search(rf"{word}\b(?<=\b{word})", self._text) is not None


def words(bundle: CodeBundle) -> Words:
    """The words of the bundle's Python files."""
    source = (file.content for file in bundle.files if file.path.endswith(".py"))
    return Words("\n".join(content.decode(errors="replace") for content in source))
