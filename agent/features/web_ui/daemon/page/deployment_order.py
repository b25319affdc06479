"""What an admin asks the web UI to deploy: checks it, and turns it into options of ``atoll model push``."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from agent.foundation.errors import UsageError
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL, NAME
from agent.wire.engines import ENGINES
from agent.wire.limits import MEMBERS_MAX

TABLE_FILES = ("rows", "answers")
"""Options for a model of tables that name one of the order's files."""
TABLE_TEXTS = ("classes", "columns", "target", "types", "missing")
TEXT_CHARS_MAX = 30_000
"""Some thousand names, which still fit into one argument."""
KEYS = (
    "name",
    "version",
    "hub",
    "files",
    "folder",
    "sites",
    "everywhere",
    "residency",
    "may_remove",
    "reset_options",
    "engine",
    "engine_options",
    "base",
    "ignore_base_name",
    *TABLE_FILES,
    *TABLE_TEXTS,
)
FILES_MAX = 1000
"""A model's folder has a few dozen."""
PATH_BYTES_MAX = 200
FOLDER_CHARS_MAX = 255
"""The longest name that common file systems allow."""
UPLOADS = "upload"
SITES_FILE = "sites.txt"
"""Names are passed in a file, because thousands of site names do not fit into one argument."""
_HUB = re.compile(r"hf:[\x21-\x7e]{3,250}")
_ENGINE = re.compile("|".join(ENGINES))
_ENGINE_OPTION = re.compile(r"[\x21-\x7e]{1,128}")
_BASE = re.compile(f"{MODEL.pattern}(?::{MODEL.pattern})?")


@dataclass(frozen=True, slots=True)
class DeploymentOrder:
    """Paths are relative to the folder in which the command runs."""

    name: str
    files: Mapping[str, int]
    """Size of each file to upload, by its path below ``UPLOADS``."""
    sites: tuple[str, ...]
    arguments: tuple[str, ...]


def read_order(body: Mapping[str, Any]) -> DeploymentOrder:
    """Check a request with ``KEYS``. No value can name a file of this machine, or be taken for an option.

    Raises:
        UsageError: it is not valid.
    """
    name = _matching(body.get("name"), MODEL, "a model's name", "letters, digits and . _ -")
    files, hub = _files(body.get("files", {})), body.get("hub")
    table_files = [body.get(key) for key in TABLE_FILES]
    model_files = [path for path in files if path not in table_files]
    if bool(model_files) == bool(hub):
        raise UsageError("choose either files to upload, or a model at Hugging Face")
    if hub:
        source = _matching(hub, _HUB, "a model at Hugging Face", "hf:OWNER/NAME")
    else:
        source = UPLOADS if len(model_files) > 1 else f"{UPLOADS}/{model_files[0]}"
    arguments = [source, f"--name={name}", *_read_table_options(body, files), *_read_engine_options(body)]
    if (folder := _read_folder_name(body)) and source == UPLOADS:
        arguments.append(f"--folder-name={folder}")  # an option of ``push_for_page`` itself
    if version := body.get("version"):
        version = _matching(version, MODEL, "a version", "letters, digits and . _ -")
        arguments.append(f"--version={version}")
    if residency := _all_matching(body, "residency", JURISDICTION, "a jurisdiction", "DE or EU"):
        arguments.append(f"--residency={','.join(residency)}")
    sites = _all_matching(body, "sites", NAME, "a site's name", "one that Sites shows")
    if body.get("everywhere") is True:
        arguments.append("--everywhere")
    elif sites:
        arguments.append(f"--sites=@{SITES_FILE}")
    if body.get("may_remove") is True:
        arguments.append("--yes")
    if body.get("reset_options") is True:
        arguments.append("--reset-options")
    return DeploymentOrder(name, files, sites, tuple(arguments))


def _read_folder_name(body: Mapping[str, Any]) -> str:
    """Return what the uploaded directory was called. It is only text: the files are always stored in ``UPLOADS``."""
    name = body.get("folder", "")
    if not isinstance(name, str) or len(name) > FOLDER_CHARS_MAX or "/" in name:
        raise UsageError(f"{name!r:.80} cannot be the name of a directory")
    return "".join(character if character.isprintable() else " " for character in name)


def _read_table_options(body: Mapping[str, Any], files: Mapping[str, int]) -> list[str]:
    options = []
    for key in (*TABLE_FILES, *TABLE_TEXTS):
        text = body.get(key)
        if not text:
            continue
        # Some options take @FILE.
        if not isinstance(text, str) or not text.isprintable() or len(text) > TEXT_CHARS_MAX or text.startswith("@"):
            raise UsageError(f"{key}: expected one line of at most {TEXT_CHARS_MAX:,} characters, without @ in front")
        if key in TABLE_FILES:
            if text not in files:
                raise UsageError(f"{key}: {text!r:.80} is not among the uploaded files")
            text = f"{UPLOADS}/{text}"
        options.append(f"--{key}={text}")
    return options


def _read_engine_options(body: Mapping[str, Any]) -> list[str]:
    given = _all_matching(body, "engine_options", _ENGINE_OPTION, "an option of an engine", "NAME or NAME=VALUE")
    options = [f"--engine-option={text}" for text in given]
    if engine := body.get("engine"):
        options.append(f"--engine={_matching(engine, _ENGINE, 'an engine', ', '.join(ENGINES))}")
    if base := body.get("base"):
        options.append(f"--base={_matching(base, _BASE, 'a base model', 'NAME or NAME:VERSION')}")
    if body.get("ignore_base_name") is True:
        options.append("--ignore-base-name")
    return options


def _matching(given: object, pattern: re.Pattern[str], what: str, form: str) -> str:
    if not isinstance(given, str) or not pattern.fullmatch(given):
        raise UsageError(f"{given!r:.80} is not {what}", mend=f"use {form}")
    return given


def _all_matching(body: Mapping[str, Any], key: str, pattern: re.Pattern[str], what: str, form: str) -> tuple[str, ...]:
    given = body.get(key, [])
    if not isinstance(given, list) or len(given) > MEMBERS_MAX:
        raise UsageError(f"{key}: expected a list of at most {MEMBERS_MAX:,}")
    return tuple(_matching(text, pattern, what, form) for text in given)


def _files(given: object) -> dict[str, int]:
    if not isinstance(given, dict) or len(given) > FILES_MAX:
        raise UsageError(f"a model may have at most {FILES_MAX:,} files", mend="choose the model's own directory")
    for path, size in given.items():
        is_plain = path.isprintable() and len(path.encode()) <= PATH_BYTES_MAX
        if not is_plain or {"", ".", ".."} & {*path.split("/")}:
            raise UsageError(f"{path!r:.80} cannot be the name of a file here", mend="rename it")
        if type(size) is not int or size < 0:
            raise UsageError(f"{path}: expected its size in bytes")
    return given
