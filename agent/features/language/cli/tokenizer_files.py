"""Reads a model's tokenizer and chat templates for its converted file, as transformers reads them."""

import tempfile
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from agent.cli.models.folder_files import read_json
from agent.cli.shared.output import clean
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import INSTALLATION, missing_extra
from agent.features.language.logic.decoder_metadata import TokenizerFiles
from agent.foundation.errors import UsageError

EXPORTER = "agent.features.language.workers.convert.tokenizer_export"
_UNSUPPORTED = ("split_special_tokens", "sanitize_control_tokens")
"""Settings with which transformers changes a text outside of the tokenizer that sites get."""


def read_tokenizer(folder: Path) -> TokenizerFiles:
    """Return the tokenizer that transformers builds, which often differs from ``tokenizer.json``.

    Raises:
        UsageError: there is none, it cannot be built here, or sites could not tokenize as transformers does.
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
        _export(folder, Path(made))
        return _read(Path(made))


def _export(folder: Path, target: Path) -> None:
    if find_spec("transformers") is None:
        raise missing_extra(
            INSTALLATION.converter_extra(["transformers"]),
            ["transformers"],
            f"the tokenizer of {folder} cannot be built here",
            reason="tokenizer.json alone may give other tokens than the model has learned",
        )
    done = run_converter(EXPORTER, folder, target, folder=target)
    if not done.failure:
        return
    if not read_json(folder / "tokenizer.json"):
        raise _no_tokenizer(folder, f"transformers cannot make one: {clean(done.reason)}")
    raise UsageError(
        f"transformers cannot build the tokenizer of {folder}",
        why=clean(done.reason),
        mend=(
            "if tokenizer.json alone gives the right tokens, set tokenizer_class to TokenizersBackend in"
            " tokenizer_config.json, and remove auto_map there"
        ),
    )


def _no_tokenizer(folder: Path, why: str) -> UsageError:
    return UsageError(
        f"{folder} has no tokenizer.json",
        why=why,
        mend="download it too, or in Python: transformers.AutoTokenizer.from_pretrained(DIR).save_pretrained(DIR)",
    )


def _read(folder: Path) -> TokenizerFiles:
    tokenizer = read_json(folder / "tokenizer.json")
    if not tokenizer:
        raise _no_tokenizer(folder, "sites need it to tokenize texts")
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
