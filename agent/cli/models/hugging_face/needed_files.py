"""Chooses the files of a repository that a push needs: many hold the same weights in several formats."""

import re
from collections.abc import Collection
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import Final

from agent.cli.models.folder_files import read_json
from agent.cli.models.hugging_face.model_downloads import Fetch, FolderDownload
from agent.cli.shared.output import abridged, clean
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError

SETTINGS: Final = (
    "config.json",
    "*_config.json",
    "config_*.json",
    "modules.json",
    "model.safetensors.index.json",
    "tokenizer.json",
    "vocab.*",
    "merges.txt",
    "bpe.codes",
    "added_tokens.json",
    "special_tokens_map.json",
    "normalizer.json",
    "chat_template.json",
    "decision.json",
    "*.model",
    "*.spm",
    "*.jinja",
)
"""The small files that transformers and sentence-transformers read. Python code is never among them."""
NAMES_SHOWN_MAX: Final = 30
DEFAULT_TAG: Final = "Q4_K_M"
"""What ``:latest`` means at Ollama."""
_TAGGED: Final = re.compile(r"(hf:/*[\w.-]+/[\w.-]+):([\w.-]+)(@[^/]+|@refs/\w+/[^/]+)?")
_PART: Final = re.compile(r"-\d{5}-of-(\d{5}\.gguf)$")


def split_tag(reference: str) -> tuple[str, str]:
    """Return ``hf:OWNER/NAME:TAG[@REVISION]`` without its tag, and the tag, which may be empty."""
    found = _TAGGED.fullmatch(reference)
    return (found[1] + (found[3] or ""), found[2]) if found else (reference, "")


def find_tagged(names: Collection[str], tag: str, folder: Path) -> str:
    """Return the GGUF file with this quantization or name; empty if ``latest`` leaves the choice to ``fetch_needed``.

    Raises:
        UsageError: there is none, or there are several.
    """
    is_default = tag.lower() == "latest"
    ending = re.escape((DEFAULT_TAG if is_default else tag).removesuffix(".gguf"))
    # An underscore does not separate, or K_M would select Q4_K_M.
    pattern = re.compile(rf"(?:^|[-./]){ending}(?:-00001-of-\d{{5}})?\.gguf$", re.IGNORECASE)
    found = [name for name in _single_files(names) if pattern.search(name)]
    if len(found) == 1 or (is_default and not found):
        return found[0] if found else ""
    offered = found or _single_files(names)
    raise UsageError(
        f"{folder} has {'several GGUF files' if found else 'no GGUF file'} for the tag {tag}",
        why=_offered(found or names),
        mend=f"name a file, such as {folder / offered[0]}"
        if offered
        else "leave the tag out; --precision quantizes it",
    )


def fetch_needed(names: Collection[str], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """Fetch what is needed, and return the file or folder to push.

    Args:
        names: of all files in the repository.
        wanted: a file or folder among them; empty for the repository's model.
        fetch: puts files into ``folder``.
        folder: empty at first.

    Raises:
        UsageError: there is no model that can be pushed, or there are several.
    """
    if wanted in names:
        if not wanted.endswith((".gguf", ".onnx", ".zip")):
            raise UsageError(
                f"{folder / wanted} is no GGUF, ONNX or ZIP file",
                mend=(
                    "leave the file out to push the whole model; download Python code yourself, "
                    "and read it before you push it"
                ),
            )
        files = _with_companions(wanted, names)
        fetch(files)
        return folder / files[0]
    inside = [name for name in names if PurePosixPath(name).is_relative_to(wanted)]
    if not inside:
        raise UsageError(f"there is no {folder / wanted}", why=_offered(names))
    download = load_part(FolderDownload)()
    if download.fetch_converted(names, wanted, fetch, folder):
        return folder / wanted
    if len(single := _single_files(inside)) == 1:
        return fetch_needed(names, single[0], fetch, folder)
    if download.runs_unconverted(folder / wanted) and (weights := find_weights(names, folder, folder / wanted)):
        fetch(weights)
        return folder / wanted
    if files_within(names, folder, folder / wanted, "adapter_config.json") and not single:
        raise UsageError(f"{folder / wanted} is a PEFT adapter", mend="name the model that it changes with --base NAME")
    if single:
        raise UsageError(
            f"{folder / wanted} has several models",
            why=_offered(inside),
            mend=f"name one, such as {folder / single[0]}",
        )
    why = "it has no ONNX or GGUF file, and no model.safetensors"
    if any(name.endswith(".safetensors") for name in inside):
        why = download.explain_refusal(folder / wanted)
    raise UsageError(
        f"{folder / wanted} has no model that can be pushed", why=why, mend="docs/publish/formats.md lists what can"
    )


def fetch_base(names: Collection[str], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """As ``fetch_needed``, for a job that trains the model or a push that names its task: any architecture will do.

    Raises:
        UsageError: it is not in the format of transformers.
    """
    root = fetch_settings(names, wanted, fetch, folder)
    if not (root / "config.json").is_file() or not (weights := find_weights(names, folder, root)):
        raise UsageError(f"{root} has no config.json with model.safetensors", why=_offered(names))
    fetch(weights)
    return root


def fetch_settings(names: Collection[str], wanted: str, fetch: Fetch, folder: Path) -> Path:
    """As ``fetch_base``, but only the configuration and the tokenizer."""
    root = folder / wanted
    templates = files_within(names, folder, root / "additional_chat_templates", "*.jinja")
    fetch(files_within(names, folder, root, *SETTINGS) + templates)
    return root


def files_within(names: Collection[str], folder: Path, place: Path, *patterns: str) -> list[str]:
    """Return the ``names`` that would be downloaded directly into ``place``, and match a pattern."""
    paths = ((name, folder / name) for name in names)
    return [
        name
        for name, path in paths
        if path.parent == place and any(fnmatch(path.name, pattern) for pattern in patterns)
    ]


def find_weights(names: Collection[str], folder: Path, place: Path) -> list[str]:
    """Return the names of the safetensors files of the model in ``place``, whose settings are there already."""
    shards = read_json(place / "model.safetensors.index.json").get("weight_map") or {}
    return files_within(names, folder, place, "model.safetensors") or files_within(
        names, folder, place, *{*map(str, shards.values())}
    )


def _with_companions(name: str, names: Collection[str]) -> list[str]:
    """Return a file with its external data, or all parts of a GGUF file in their order."""
    if _PART.search(name):
        return sorted(file for file in names if _PART.sub(r"-\1", file) == _PART.sub(r"-\1", name))
    return [name, *(file for file in (f"{name}.data", f"{name}_data") if file in names)]


def _single_files(names: Collection[str]) -> list[str]:
    """Return the files that can be named in a push: no later parts, and no projectors."""
    found = (file for file in names if file.endswith((".gguf", ".onnx")) and "mmproj" not in file.lower())
    return sorted(file for file in found if not _PART.search(file) or "-00001-of-" in file)


def _offered(names: Collection[str]) -> str:
    return f"it has {clean(abridged(_single_files(names) or sorted(names), NAMES_SHOWN_MAX))}"
