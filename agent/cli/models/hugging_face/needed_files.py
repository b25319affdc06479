"""Chooses the files of a repository that a push needs: many hold the same weights in several formats."""

import re
from collections.abc import Callable, Collection, Iterable
from fnmatch import fnmatch
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Final

from agent.cli.models.folder_files import architecture_of, config_if_any, read_json
from agent.cli.shared.output import abridged, clean
from agent.features.language.cli.encoder_conversion import OWN_GRAPH, encoder_task
from agent.features.language.cli.encoder_settings import read_modules
from agent.features.language.cli.language_conversion import is_generator
from agent.features.pipelines.cli.pipeline_conversion import pipeline_task
from agent.features.pipelines.cli.torch_files import SETTINGS, torch_task
from agent.foundation.errors import UsageError

NAMES_SHOWN_MAX: Final = 30
_PART: Final = re.compile(r"-\d{5}-of-(\d{5}\.gguf)$")


def fetch_needed(names: Collection[str], wanted: str, fetch: Callable[[Iterable[str]], None], folder: Path) -> Path:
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
    if _fetch_folder(names, wanted, fetch, folder):
        return folder / wanted
    if len(single := _single_files(inside)) == 1:
        return fetch_needed(names, single[0], fetch, folder)
    if torch_task(folder / wanted) and (weights := _weights(names, folder, folder / wanted)):
        fetch(weights)
        return folder / wanted
    if single:
        raise UsageError(
            f"{folder / wanted} has several models",
            why=_offered(inside),
            mend=f"name one, such as {folder / single[0]}",
        )
    architecture = architecture_of(config_if_any(folder / wanted))
    why = "it has no ONNX or GGUF file, and no model.safetensors"
    if any(name.endswith(".safetensors") for name in inside):
        why = (
            f"its architecture {clean(architecture)} fits no pipeline of transformers"
            if architecture
            else "its config.json names no architecture"
        )
    raise UsageError(
        f"{folder / wanted} has no model that can be pushed", why=why, mend="docs/publish/formats.md lists what can"
    )


def _fetch_folder(names: Collection[str], wanted: str, fetch: Callable[[Iterable[str]], None], folder: Path) -> bool:
    """Fetch the settings; if they are those of a folder that can be pushed, fetch its weights and return True."""
    within = partial(_within, names, folder)
    root = folder / wanted
    fetch(within(root, *SETTINGS) + within(root / "additional_chat_templates", "*.jinja"))
    if (root / "genai_config.json").is_file():
        fetch(within(root, "model.onnx", "model.onnx.data"))
        return True
    places = [root, *(module.folder for module in read_modules(root))]
    fetch(name for place in places for name in within(place, *SETTINGS))
    weights = [name for place in places for name in _weights(names, folder, place)]
    if encoder_task(root):
        for place in places[:2]:
            weights += within(place / OWN_GRAPH.parent, OWN_GRAPH.name, f"{OWN_GRAPH.name}?data")
    elif not pipeline_task(root) and not is_generator(config_if_any(root)):
        return False
    fetch(weights)
    return bool(weights)


def fetch_base(names: Collection[str], wanted: str, fetch: Callable[[Iterable[str]], None], folder: Path) -> Path:
    """As ``fetch_needed``, for a job that trains the model or a push that names its task: any architecture will do.

    Raises:
        UsageError: it is not in the format of transformers.
    """
    root = folder / wanted
    templates = _within(names, folder, root / "additional_chat_templates", "*.jinja")
    fetch(_within(names, folder, root, *SETTINGS) + templates)
    if not (root / "config.json").is_file() or not (weights := _weights(names, folder, root)):
        raise UsageError(f"{root} has no config.json with model.safetensors", why=_offered(names))
    fetch(weights)
    return root


def _within(names: Collection[str], folder: Path, place: Path, *patterns: str) -> list[str]:
    paths = ((name, folder / name) for name in names)
    return [
        name
        for name, path in paths
        if path.parent == place and any(fnmatch(path.name, pattern) for pattern in patterns)
    ]


def _weights(names: Collection[str], folder: Path, place: Path) -> list[str]:
    shards = read_json(place / "model.safetensors.index.json").get("weight_map") or {}
    return _within(names, folder, place, "model.safetensors") or _within(
        names, folder, place, *{*map(str, shards.values())}
    )


def projector_for(name: str, names: Collection[str]) -> str:
    """Return the projector with which a GGUF model reads pictures.

    The file is looked for beside the model and in the folders above; float16 is preferred.
    """
    places = PurePosixPath(name).parents
    found = [
        (places.index(path.parent), not re.search(r"(?<!b)f16", path.name.lower()), str(path))
        for path in map(PurePosixPath, names)
        if fnmatch(path.name.lower(), "*mmproj*.gguf") and path.parent in places
    ]
    return min(found)[2] if found and name.endswith(".gguf") else ""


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
