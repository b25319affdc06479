"""Reads a model's tokenizer and chat templates for its converted file, as transformers reads them."""

import tempfile
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from agent.cli.models.folder_files import read_json
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import install_advice
from agent.features.language.logic.decoder_metadata import TokenizerFiles
from agent.foundation.errors import UsageError

EXPORTER = "agent.features.language.workers.convert.tokenizer_export"
_UNSUPPORTED = ("split_special_tokens", "sanitize_control_tokens")
"""Settings with which transformers changes a text outside of the tokenizer that sites get."""


def read_tokenizer(folder: Path) -> TokenizerFiles:
    """Return the tokenizer that transformers builds; where it cannot, ``tokenizer.json`` with a warning.

    Raises:
        UsageError: there is none, or sites could not tokenize as transformers does.
    """
    config = read_json(folder / "tokenizer_config.json")
    if wrong := [name for name in _UNSUPPORTED if config.get(name)]:
        raise UsageError(
            f"tokenizer_config.json of {folder} sets {wrong[0]}",
            why="sites always read special tokens in a text as such",
            mend="remove it there if the model can do without",
        )
    if not (folder / "config.json").is_file() and "tokenizer_class" not in config:
        return _read(folder)  # nothing names a class, as for a GGUF file
    with tempfile.TemporaryDirectory(prefix="atoll-") as made:
        if not (reason := _export(folder, Path(made))):
            return _read(Path(made))
    found = _read(folder, reason)
    note(
        f"atoll: tokenizer.json is used as it is, and may differ from the tokenizer that transformers builds: {reason}"
    )
    return found


def _export(folder: Path, target: Path) -> str:
    """Return why it has failed; empty if it has not."""
    if find_spec("transformers") is None:
        return f"transformers is not installed; {install_advice('language')}"
    done = run_converter(EXPORTER, folder, target, folder=target)
    return clean(done.reason) if done.failure else ""


def _read(folder: Path, reason: str = "") -> TokenizerFiles:
    tokenizer = read_json(folder / "tokenizer.json")
    if not tokenizer:
        raise UsageError(
            f"{folder} has no tokenizer.json",
            why=f"transformers cannot make one: {reason}" if reason else "sites need it to tokenize texts",
            mend=(
                "download it too, or in Python: transformers.AutoTokenizer.from_pretrained(DIR).save_pretrained(DIR)"
            ),
        )
    config = read_json(folder / "tokenizer_config.json")
    if "added_tokens_decoder" not in config:
        config |= read_json(folder / "special_tokens_map.json")
    texts = {name: token.get("content") if isinstance(token, dict) else token for name, token in config.items()}
    special = {name: text for name, text in texts.items() if name.endswith("_token") and isinstance(text, str)}
    return TokenizerFiles(tokenizer, special, read_templates(folder, config.get("chat_template")))


def read_templates(folder: Path, given: Any) -> Mapping[str, str]:
    """Return the chat templates by name; ``given``: ``chat_template`` of ``tokenizer_config.json``."""
    files = {
        "default": folder / "chat_template.jinja",
        "tool_use": folder / "additional_chat_templates" / "tool_use.jinja",
    }
    if found := {name: file.read_text("utf-8") for name, file in files.items() if file.is_file()}:
        return found
    if isinstance(given, list):
        return {entry["name"]: entry["template"] for entry in given}
    return given if isinstance(given, dict) else {"default": given or ""}
