"""Reads source files for a bundle: the code of a job or a model.

A person at each site reads the code before it may run, and its digest stands for what she has read. So the bundle has
text and safetensors only, and depends on nothing but the files' names and content.

Every site gets the bundle, and authors keep their data beside their code. So a folder's other files are sent only if
its ``MANIFEST.in`` lists them.
"""

import glob
import re
import shlex
import warnings
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from agent.cli.bundles.manifest_template import MANIFEST, ManifestTemplate, read_manifest
from agent.cli.shared.output import abridged, clean
from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.table_file_detection import table_library
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, FILES_MAX, TEXT_CHARS_MAX, CodeBundle, SourceFile

CACHES = {"__pycache__", "node_modules", "venv"}
PICKLES = {".pkl", ".pickle", ".pt", ".pth", ".joblib", ".ckpt"}
"""Pickle's oldest protocol is plain text."""
CODE_NAME = re.compile(r".+\.(pyi?|toml)|py\.typed|requirements[\w-]*\.txt|(README|LICENSE)(\.(md|rst|txt))?")
"""Files that need not be listed. No dataset has such a format."""
LINE_CHARS_MAX = 120
NAMES_SHOWN_MAX = 5


@dataclass(frozen=True, slots=True)
class Advice:
    """What helps where a file does not belong into the code."""

    missing: str
    large: str
    unreadable: str


def read_sources(
    path: Path, advice: Advice, besides: Collection[Path] = (), fitted: Sequence[Path] = ()
) -> tuple[SourceFile, ...]:
    """Read a file, or the ``list_sources`` of a folder without its ``fitted`` models; sorted by path.

    Raises:
        UsageError: one is missing, too large, neither text nor safetensors, or neither code nor listed.
    """
    if path.is_dir():
        found = [file for file in list_sources(path, besides) if file not in fitted]
        files = [_read(file, path, advice) for file in found]
        _check_listed(read_manifest(path), found)
    else:
        files = [_read(path, path.parent, advice)]
    return tuple(sorted(files, key=lambda file: file.path))


def _check_listed(manifest: ManifestTemplate, files: Sequence[Path]) -> None:
    unlisted = [
        file.relative_to(manifest.folder).as_posix()
        for file in files
        if not (CODE_NAME.fullmatch(file.name) or manifest.includes(file) or table_library(file))
    ]
    if unlisted:
        pattern = shlex.quote(glob.escape(unlisted[0]))
        raise UsageError(
            f"{manifest.folder} has files that are no code: {clean(abridged(unlisted, NAMES_SHOWN_MAX))}",
            why="they may hold private data, and other sites would get them with the code",
            mend=f"name each in {manifest.folder / MANIFEST}: the line `exclude {pattern}` keeps it here,"
            f" and `include {pattern}` sends it",
        )


def pack_sources(path: Path, bundle: CodeBundle) -> bytes:
    """Return the bundle's bytes.

    Raises:
        UsageError: it is too large.
    """
    packed = bundle.packed()
    if len(packed) > BUNDLE_BYTES_MAX:
        largest = max(bundle.files, key=lambda file: len(file.content))
        raise UsageError(
            f"the code takes {len(packed)} bytes",
            why=f"{BUNDLE_BYTES_MAX} are allowed, so that a person can read it; "
            f"{largest.path} alone has {len(largest.content)}",
            mend=f"move what the code does not need out of {path}",
        )
    return packed


def list_sources(folder: Path, besides: Collection[Path] = ()) -> list[Path]:
    """The folder's files, without hidden ones, caches, ``besides``, its manifest and those that this excludes.

    Raises:
        UsageError: they are too many, or one is a link.
    """
    found = []
    for file in _walk(folder, read_manifest(folder)):
        if file != folder / MANIFEST and not any(map(file.samefile, besides)):
            found.append(file)
        if len(found) > FILES_MAX:
            raise UsageError(
                f"{folder} has more than {FILES_MAX} files",
                why="a person at each site has to read the code",
                mend="put the code into a directory of its own",
            )
    return found


def _walk(folder: Path, manifest: ManifestTemplate) -> Iterator[Path]:
    for entry in sorted(folder.iterdir()):
        if entry.name.startswith(".") or entry.name in CACHES:
            continue
        if entry.is_dir() and not entry.is_symlink():
            yield from _walk(entry, manifest)
        elif manifest.includes(entry) is False:
            continue
        elif entry.is_symlink():
            raise UsageError(
                f"{entry} is a symbolic link",
                why="only files are sent to the sites",
                mend="replace it by the file, or move it elsewhere",
            )
        else:
            yield entry


def main_file(path: Path, files: Sequence[SourceFile], names: Sequence[str], holds: str) -> str:
    """The first of ``names`` at the top of the folder, or else the only Python file there.

    Raises:
        UsageError: there is none; ``holds`` says what it is to define.
    """
    if not path.is_dir():
        return path.name
    sources = [file.path for file in files if file.path.endswith(".py") and "/" not in file.path]
    if found := next((name for name in names if name in sources), None):
        return found
    if len(sources) == 1:
        return sources[0]
    raise UsageError(
        f"{path} has {len(sources)} Python files and no {names[0]}", mend=f"name the file with {holds} {names[0]}"
    )


def _read(path: Path, root: Path, advice: Advice) -> SourceFile:
    """One file of the bundle.

    Raises:
        UsageError: it cannot be read, or is neither text nor safetensors.
    """
    if not path.is_file():
        raise UsageError(
            f"there is no file {path}" if not path.exists() else f"{path} is not a file", mend=advice.missing
        )
    name = path.relative_to(root).as_posix()
    try:
        with path.open("rb") as opened:
            content = opened.read(BUNDLE_BYTES_MAX + 1)
    except OSError as error:
        raise unreadable(path, error) from None
    if len(content) > BUNDLE_BYTES_MAX:
        raise UsageError(
            f"{path} is too large",
            why=f"the code may take {BUNDLE_BYTES_MAX} bytes in all, so that a person can read it",
            mend=advice.large,
        )
    if len(name) > TEXT_CHARS_MAX or not name.isprintable() or "\\" in name:
        raise UsageError(
            f"{name!r} is not a valid file name for the code",
            why=f"it may have {TEXT_CHARS_MAX} characters, all printable, and no backslash",
            mend="rename it",
        )
    if not _is_readable(path, content):
        raise UsageError(
            f"{path} is neither text in UTF-8 nor safetensors",
            why="a site runs only code that a person there can read: no pickle and no compiled files",
            mend=advice.unreadable,
        )
    return SourceFile(name, content)


def _is_readable(path: Path, content: bytes) -> bool:
    if path.suffix == ".safetensors":
        return content[8:9] == b"{"  # after the header's length
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return False
    return "\0" not in text and path.suffix.lower() not in PICKLES


def compile_sources(files: Sequence[SourceFile], again: str) -> None:
    """Check the syntax of all Python files.

    Raises:
        UsageError: a line is wrong. It says to correct that and then ``again``.
    """
    for file in files:
        if file.path.endswith(".py"):
            _compile(file, again)


def _compile(file: SourceFile, again: str) -> None:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # they are for the author's editor
            compile(file.content, file.path, "exec", dont_inherit=True)
    except SyntaxError as error:
        place = f"{file.path}, line {error.lineno}"
        raise UsageError(
            f"{place}: {error.msg}",
            why=(error.text or "").strip()[:LINE_CHARS_MAX],
            mend=f"correct the line and {again}",
        ) from None
    except (ValueError, RecursionError, MemoryError) as error:
        raise UsageError(f"{file.path} is not Python", why=str(error)) from None
