"""Finds and opens the files of a GGUF model: its parts, and the projector with which it reads pictures.

Links are followed, since nothing is opened for upload that is not a GGUF file.

Source: llama.cpp ``tools/gguf-split/README.md`` and ``docs/multimodal.md``.
"""

import re
from contextlib import ExitStack
from pathlib import Path

from agent.cli.models.model_files import ModelFile
from agent.cli.shared.output import abridged, clean, size
from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.gguf_table import MAGIC
from agent.features.model_servers.drivers.gguf_header import GgufHeader, read_header
from agent.foundation.errors import Malformed, UsageError
from agent.wire.limits import BLOB_BYTES_MAX, MODEL_FILES_MAX

NAMES_SHOWN = 6
_PART = re.compile(r"(.*)-(\d{5})-of-\d{5}\.gguf")
SPLIT = "llama-gguf-split --split-max-size 50G FILE NAME makes parts that fit, after --merge if it has parts"
_OTHER_MODELS = ("*.onnx", "*.safetensors", "*.py", "genai_config.json")
"""A folder with one of these files is pushed as that kind of model, even if it also has GGUF files."""


def is_gguf(path: Path) -> bool:
    """Whether this is a GGUF file, or a folder with GGUF files and no other model."""
    if path.is_dir():
        has_other = any(any(path.glob(pattern)) for pattern in _OTHER_MODELS)
        return not has_other and any(path.glob("[!.]*.gguf"))
    try:
        if not path.is_file():
            return False
        with path.open("rb") as file:
            return file.read(len(MAGIC)) == MAGIC
    except OSError:  # ``model_files.opened`` says why
        return False


def open_gguf(path: Path, projector: Path | None, stack: ExitStack) -> tuple[ModelFile, ...]:
    """Open the first part, the projector if there is one, and the other parts.

    The projector is second, because a command of 0.1 that changes the version keeps only two files. A site notices a
    missing part, but would not miss a projector.

    Args:
        path: a GGUF file, any part of one, or a folder with one model and perhaps its projector.
        projector: the user's choice.
        stack: closes them.

    Raises:
        UsageError: a file is missing or damaged, or they do not belong together.
    """
    if path.is_dir():
        path, projector = _in_folder(path, projector)
    first, *others = _parts(path, stack)
    if projector is None:
        return first, *others
    file, header = _open(projector, stack)
    if not header.is_projector:
        raise UsageError(
            f"{projector} is not a projector",
            why=f"its architecture is {clean(header.architecture) or 'not named'}",
            mend="the name of a projector usually begins with mmproj",
        )
    return first, file, *others


def check_sizes(files: tuple[ModelFile, ...]) -> None:
    """Raise ``UsageError`` if a file is too large to be published as it is."""
    for file in files:
        if file.bytes > BLOB_BYTES_MAX:
            why = f"it has {size(file.bytes)}, and a file may have {size(BLOB_BYTES_MAX)}"
            raise UsageError(f"{file.name} is too large", why=why, mend=SPLIT)


def _in_folder(folder: Path, projector: Path | None) -> tuple[Path, Path | None]:
    """Return the folder's only model, and its only projector unless one is given."""
    models: dict[str, Path] = {}
    projectors = []
    for path in sorted(folder.glob("[!.]*.gguf")):
        with ExitStack() as stack:
            if _open(path, stack)[1].is_projector:
                projectors.append(path)
            else:
                models.setdefault(_PART.sub(r"\1", path.name), path)
    if len(models) != 1:
        raise UsageError(
            f"{folder} does not have exactly one model",
            why=f"it has {_names([*models.values()]) or 'only projectors'}",
            mend="push the model's file, and name its projector with --projector",
        )
    if projector is None and len(projectors) > 1:
        raise UsageError(
            f"{folder} has several projectors", why=f"it has {_names(projectors)}", mend="choose one with --projector"
        )
    return next(iter(models.values())), projector or next(iter(projectors), None)


def _names(paths: list[Path]) -> str:
    return abridged([clean(path.name) for path in paths], NAMES_SHOWN)


def _parts(path: Path, stack: ExitStack) -> list[ModelFile]:
    file, header = _open(path, stack)
    if header.is_projector:
        raise UsageError(f"{path} is a projector, not a model", mend=f"push the model's file with --projector {path}")
    if (count := header.parts) == 1:
        return [file]
    if count >= MODEL_FILES_MAX:
        why = f"it has {count}, and a model may have {MODEL_FILES_MAX - 1}"
        raise UsageError(f"{path} has too many parts", why=why, mend=SPLIT)
    if (named := _PART.fullmatch(path.name)) is None:
        raise UsageError(
            f"the other parts of {path} cannot be found",
            why=f"it is part {header.part} of {count}, but its name does not say so",
            mend=f"name the parts NAME-00001-of-{count:05}.gguf and so on",
        )
    paths = [path.with_name(f"{named[1]}-{n:05}-of-{count:05}.gguf") for n in range(1, count + 1)]
    if missing := [part_path for part_path in paths if not part_path.exists()]:
        raise UsageError(
            f"the model has {count} parts, and not all are there",
            why=f"{path.parent} lacks {_names(missing)}",
            mend="download all parts into one directory",
        )
    opened = [_open(part_path, stack) for part_path in paths]
    total = sum(len(part_header.tensors) for _, part_header in opened)
    for place, (file, part_header) in enumerate(opened, 1):
        if (part_header.part, part_header.parts, part_header.number("split.tensors.count")) != (place, count, total):
            raise UsageError(
                f"the parts of {path} do not belong together",
                why=f"{file.name} is not part {place} of {count} of a model with their {total} tensors",
                mend="download them again",
            )
    return [file for file, _ in opened]


def _open(path: Path, stack: ExitStack) -> tuple[ModelFile, GgufHeader]:
    try:
        length = path.stat().st_size
        if not path.is_file():  # a FIFO would wait for a writer
            raise UsageError(f"{path} is not a file")
        content = stack.enter_context(path.open("rb"))
        return ModelFile(str(path), content, length), read_header(content.fileno())
    except OSError as error:
        raise unreadable(path, error) from None
    except Malformed as error:
        raise UsageError(f"{path} cannot be read", why=error.what, mend="download it again") from None
