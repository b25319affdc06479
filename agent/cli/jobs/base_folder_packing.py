"""Packs a model's folder from Hugging Face as ``agent.logic.bundles.base_folder`` describes it."""

import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from agent.cli.bundles.source_files import pack_sources
from agent.cli.models.folder_files import checked_weights, read_json
from agent.cli.shared.text_files import unreadable
from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.drivers.model_files.safetensors_files import read_header, weight_files
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.base_folder import FOLDER, SETTINGS, VOCABULARY, VOCABULARY_TENSOR
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, CodeBundle, SourceFile, parse_bundle
from agent.logic.training.parameter_header import LENGTH_BYTES
from agent.logic.training.safetensors_header import FILE_BYTES_MAX, HEAD_BYTES_MAX, TYPE_BYTES, StoredTensor

SAMPLE_BYTES = 4096
"""Of each tensor in a stand-in: one block of the disk, and enough to tell learned tensors apart."""


@dataclass(frozen=True, slots=True)
class _Part:
    name: str
    file: Path
    stored: StoredTensor


def with_settings(bundle: CodeBundle, folder: Path) -> CodeBundle:
    """Add the folder's settings and chat templates to the code.

    Raises:
        UsageError: it is no model's folder, or they do not fit into the bundle.
    """
    config = read_json(folder / "config.json")
    if not config:
        raise UsageError(
            f"{folder} has no config.json",
            mend="name a directory that save_pretrained has written, or a safetensors file",
        )
    if config.get("quantization_config"):
        raise UsageError(f"the model in {folder} is quantized", mend="use its original")
    if any(source.path.partition("/")[0] == FOLDER for source in bundle.files):
        raise UsageError(
            f"the code has a file or directory named {FOLDER}",
            why="the job's base appears beside the code under this name",
            mend="rename it, or move it out of the code's directory",
        )
    files = {}
    for path in (path for pattern in SETTINGS for path in folder.glob(pattern)):
        if path.suffix == ".json":
            read_json(path)  # at a site, its error would stay in the site's log
        try:
            with path.open("rb") as file:
                files[path.relative_to(folder).as_posix()] = file.read(BUNDLE_BYTES_MAX + 1)
        except OSError as error:
            raise unreadable(path, error) from None
    if config.pop("transformers_weights", None):  # the weights get the usual name
        files["config.json"] = json.dumps(config, indent=2).encode()
    added = (SourceFile(f"{FOLDER}/{name}", content) for name, content in files.items())
    every = tuple(sorted((*bundle.files, *added), key=lambda source: source.path))
    return parse_bundle(pack_sources(folder, replace(bundle, files=every, has_base_folder=True)))


def packed_weights(folder: Path, *, needs_weights: bool = True) -> FileOfParts:
    """Return the tensors of all shards and the vocabularies as one safetensors file.

    The file is the same however the model is sharded. Without ``needs_weights``, it has only the vocabularies.

    Raises:
        UsageError: the weights are missing, damaged or too large.
    """
    if needs_weights and not checked_weights(folder):
        raise UsageError(
            f"{folder} has no model.safetensors",
            mend=(
                "download that too; if the model has only pytorch_model.bin, "
                "load it with transformers and save it again"
            ),
        )
    # Wide types come first, as safetensors writes them: then each tensor is aligned.
    parts = sorted(
        _parts(folder, needs_weights=needs_weights), key=lambda tensor: (-TYPE_BYTES[tensor.stored.dtype], tensor.name)
    )
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for part in parts:
        if part.name in header:
            raise UsageError(f"two files in {folder} hold {part.name!r}", mend="remove one of them")
        begin, end = end, end + part.stored.end - part.stored.start
        header[part.name] = {"dtype": part.stored.dtype, "shape": part.stored.shape, "data_offsets": (begin, end)}
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % LENGTH_BYTES)
    if LENGTH_BYTES + len(text) > HEAD_BYTES_MAX or len(text) + end >= FILE_BYTES_MAX:
        raise UsageError(
            f"the model in {folder} is too large",
            why=(
                f"it has {len(parts)} tensors and {end / 2**30:.1f} GiB; "
                f"the limits are about 130,000 and {FILE_BYTES_MAX >> 30} GiB"
            ),
        )
    head = len(text).to_bytes(LENGTH_BYTES, "little") + text
    return FileOfParts(head, [FilePart(part.file, part.stored.start, part.stored.end) for part in parts])


def write_stand_in(weights: FileOfParts, path: Path) -> None:
    """Write a sparse file from which a model can be built: the vocabularies, and the first values of each tensor.

    Raises:
        OSError: it cannot be written.
    """
    with path.open("wb") as out:
        out.write(weights.head)
        for part in weights.parts:
            size = part.end - part.start
            wanted = size if VOCABULARY.fullmatch(part.file.name) else min(size, SAMPLE_BYTES)
            with part.file.open("rb") as file:
                file.seek(part.start)
                out.write(file.read(wanted))
            out.seek(size - wanted, os.SEEK_CUR)
        out.truncate(weights.size)


def _parts(folder: Path, *, needs_weights: bool) -> Iterator[_Part]:
    for path in weight_files(folder) if needs_weights else ():
        try:
            tensors = read_header(path).tensors
        except OSError as error:
            raise unreadable(path, error) from None
        except Malformed as error:
            raise UsageError(f"{path} cannot be the base of a model", why=str(error)) from None
        yield from (_Part(name, path, tensor) for name, tensor in tensors.items())
    for path in folder.iterdir():
        if VOCABULARY.fullmatch(path.name) and path.is_file():
            whole = StoredTensor("U8", (path.stat().st_size,), 0)
            yield _Part(VOCABULARY_TENSOR + path.name, path, whole)
