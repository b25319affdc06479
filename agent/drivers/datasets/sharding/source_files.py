"""Finds the data files of a folder, their format, and which of them are for training and for validation."""

import os
import re
from collections.abc import Callable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import Final, Literal

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.datasets.index import Format, Role

Split = Role | Literal["test"]

FILES_MAX: Final = 5_000_000
"""Their names take about 2 GB of memory."""
COMPRESSED: Final = (".gz", ".zst")
_FORMATS: Final[dict[str, Format]] = {
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".txt", ".text", ".md"), "text"),
    **dict.fromkeys((".bin", ".npy"), "tokens"),
}
_SPLITS: Final[dict[str, Split]] = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation", "dev"), "val"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
"""The words of Hugging Face's ``datasets``."""
_ABOUT_THE_DATA: Final = re.compile(
    r"(readme|licen[cs]e|copying|notice|changelog|citation)(\.\w+)?|(requirements|merges|vocab)\.txt"
    r"|(dataset_infos?|dataset_dict|state|meta|metadata|config|vocab|special_tokens_map|tokenizer(_config)?)\.json",
    re.IGNORECASE,
)
_WORD: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


class SourceFile(Struct):
    """A file with samples."""

    path: Path
    name: str
    """Its path below the pushed folder."""
    bytes: int
    split: Split | None = None

    @property
    def suffix(self) -> str:
        """In lower case, and without that of a compression."""
        name = PurePosixPath(self.name.lower())
        return name.with_suffix("").suffix if name.suffix in COMPRESSED else name.suffix

    @property
    def is_compressed(self) -> bool:
        """As far as its name says."""
        return self.name.lower().endswith(COMPRESSED)


class Sources(Struct):
    """What a folder holds, each list sorted by name."""

    format: Format
    train: tuple[SourceFile, ...]
    val: tuple[SourceFile, ...]
    test: tuple[SourceFile, ...]
    others: tuple[SourceFile, ...]
    """Files that are not of this format. READMEs and the like are not listed."""


def find_sources(
    path: Path, wanted: Format | None = None, excluded: Sequence[str] = (), *, are_documents: bool = False
) -> Sources:
    """List the data in a folder or a single file.

    Args:
        path: as the user has given it.
        wanted: the format, if the user has said it.
        excluded: patterns of names or paths.
        are_documents: each file is one sample, so that a word in its name is no role.

    Raises:
        UsageError: there is no training data, or the format or a file's role is ambiguous.
    """
    listed = [SourceFile(path, path.name, _measure(path))] if not path.is_dir() else _list_folder(path, excluded)
    files = [
        SourceFile(file.path, file.name, file.bytes, _find_split(file.name, is_document=are_documents))
        for file in listed
    ]
    format_ = wanted or _find_format(path, files)
    chosen = [file for file in files if _FORMATS.get(file.suffix) == format_]
    chosen = chosen or [file for file in files if file.suffix not in _FORMATS or not path.is_dir()]
    train, val, test, unnamed = (
        tuple(file for file in chosen if file.split == split) for split in ("train", "val", "test", None)
    )
    if train and unnamed:
        raise UsageError(
            f"it is not clear whether {unnamed[0].name} is for training",
            why=f"{train[0].name} is named so, and this file is not",
            mend="move it into a folder train or val, or leave it out with --exclude PATTERN",
        )
    if not (train or unnamed):
        raise UsageError(
            f"{path} has no training data",
            why=f"by its name, {chosen[0].name} is for validation or tests" if chosen else f"no file is {format_}",
            mend="to train on it, rename it, or move it into a folder train" if chosen else "check --format",
        )
    names = {file.name for file in chosen}
    return Sources(format_, train or unnamed, val, test, tuple(file for file in files if file.name not in names))


def unreadable(path: object, error: OSError) -> UsageError:
    """Return the error for a file or folder that the system does not let this process read."""
    return UsageError(f"cannot read {path}", why=error.strerror or str(error), mend="check its name and permissions")


def _measure(path: Path) -> int:
    try:
        size = path.stat().st_size
    except OSError as error:
        raise unreadable(path, error) from None
    if not path.is_file():
        raise UsageError(f"{path} is no regular file", mend="save the data in a file")
    return size


def _list_folder(folder: Path, excluded: Sequence[str]) -> list[SourceFile]:
    files, matched = list[SourceFile](), set[str]()

    def is_excluded(path: Path) -> bool:
        spellings = path.name, path.relative_to(folder).as_posix()
        found = {pattern for pattern in excluded for text in spellings if fnmatchcase(text, pattern.rstrip("/"))}
        matched.update(found)
        return bool(found)

    for path in _walk(folder, is_excluded if excluded else lambda _: False, set()):
        if len(files) == FILES_MAX:
            raise UsageError(f"{folder} has more than {FILES_MAX:,} files", mend="join them into JSON Lines")
        files.append(SourceFile(path, path.relative_to(folder).as_posix(), _measure(path)))
    if unmatched := [pattern for pattern in excluded if pattern not in matched]:
        raise UsageError(f"--exclude {unmatched[0]!r} matches nothing", mend=f"give a name, or a path below {folder}")
    return files


def _walk(folder: Path, is_excluded: Callable[[Path], bool], seen: set[Path]) -> Iterator[Path]:
    """Links are followed, because Hugging Face's cache consists of them; ``seen`` ends their circles."""
    if (resolved := folder.resolve()) in seen:
        return
    seen.add(resolved)
    try:
        names = sorted(os.listdir(folder))  # noqa: PTH208 - names sort faster than paths
    except OSError as error:
        raise unreadable(folder, error) from None
    for name in names:
        path = folder / name
        if is_excluded(path) or name.startswith(".") or name in ("__MACOSX", "__pycache__"):
            continue
        if path.is_dir():
            yield from _walk(path, is_excluded, seen)
        elif not _ABOUT_THE_DATA.fullmatch(name):
            yield path


def _find_split(name: str, *, is_document: bool) -> Split | None:
    """The outermost folder with a role decides, and then the file's own name."""
    *folders, own = name.split("/")
    if is_document and own.partition(".")[0].lower() not in _SPLITS:
        own = ""
    for part in (*folders, own):
        found = {_SPLITS[word] for word in map(str.lower, _WORD.findall(part)) if word in _SPLITS}
        if len(found) > 1:
            raise UsageError(
                f"the name of {name} says both {' and '.join(sorted(found))}",
                mend="rename it, or move it into a folder train, val or test",
            )
        if found:
            return found.pop()
    return None


def _find_format(path: Path, files: Sequence[SourceFile]) -> Format:
    """Files that are named for training decide, so that the text beside nanoGPT's ``train.bin`` does no harm."""
    known = [file for file in files if file.suffix in _FORMATS]
    deciding = [file for file in known if file.split == "train"] or known
    examples = {_FORMATS[file.suffix]: file.name for file in reversed(deciding)}
    if not examples:
        raise UsageError(
            f"{path} has no data in a known format",
            why=f"the known endings are {', '.join(_FORMATS)}",
            mend="convert the files, or say what they are with --format",
        )
    if len(examples) > 1:
        raise UsageError(
            f"{path} has data in several formats",
            why=", ".join(f"{name} is {format_}" for format_, name in sorted(examples.items())),
            mend="choose one with --format, or leave files out with --exclude PATTERN",
        )
    return next(iter(examples))
