"""The settings that a site of ``atoll serve`` keeps from one start to the next."""

import tomllib
from pathlib import Path
from typing import Any

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.cli.shared.text_files import read_text
from agent.drivers.system.state_files import replace_file
from agent.foundation.toml_writing import render_sections

Sections = dict[str, dict[str, Any]]


def read_lasting_settings(folder: LocalSiteFolder) -> Sections:
    """Return those for its cluster, with the user's own on top; raises ``ConfigError`` if they are wrong."""
    return merge(read_settings(folder.cluster_settings), read_settings(folder.own_settings))


def read_settings(path: Path) -> Sections:
    """Return the settings of a file that may be missing; raises ``ConfigError`` if they are wrong."""
    if not path.exists():
        return {}
    from agent.config.read import FILE_BYTES_MAX, load  # noqa: PLC0415 - it would delay every start

    load(path)
    return tomllib.loads(read_text(path, FILE_BYTES_MAX))


def merge(*layers: Sections) -> Sections:
    """Return the keys of all layers; a later one overrides those before it."""
    merged: Sections = {}
    for layer in layers:
        for name, section in layer.items():
            merged[name] = merged.get(name, {}) | section
    return merged


def replace_config(folder: LocalSiteFolder, sections: Sections) -> None:
    """Write the whole settings of the running site."""
    heading = f"# `atoll serve` writes this file at each start. Put your settings into {folder.own_settings.name}.\n"
    replace_file(folder.config, (heading + render_sections(sections)).encode(), is_durable=False)
