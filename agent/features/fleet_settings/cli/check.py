"""``atoll settings check``: validates a site's file or a file of documents. It needs no agent, and changes nothing."""

import argparse
from contextlib import suppress
from typing import Any

from agent.cli.models.catalog_file_commands import FILE_BYTES_MAX
from agent.cli.shared.config_lookup import config_path
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import read_text
from agent.config.delegation import needs_delegation, settings_in
from agent.config.layers import layered, parse_own, problems_of_document
from agent.config.live_settings import is_live
from agent.config.read import text_of
from agent.config.stored_documents import read_state
from agent.foundation.errors import Corruption
from agent.foundation.toml_reading import parse_toml
from agent.logic.catalog import toml_format
from agent.logic.catalog.settings_documents import values_of
from agent.wire.catalog_documents import FleetSettings

_NOTES = {
    "needs_delegation": "only sites that delegate it take",
    "paths": "only sites whose [fleet] paths cover it take",
    "needs_restart": "sites restart for",
}


def check(args: argparse.Namespace) -> int:
    """Say that the file is valid, and what follows from it; a problem is an error."""
    path = args.file or config_path(args)
    text = text_of(path) if args.file is None else read_text(path, FILE_BYTES_MAX)
    tables = parse_toml(text, path)
    is_catalog = not tables.keys().isdisjoint(toml_format.SECTIONS)
    found = _documents(text, str(path)) if is_catalog else _own_file(text, str(path))
    if args.json:
        print_json({"file": str(path), **found})
        return 0
    print(f"{path} is valid")
    for document in found.get("documents", ()):
        for key, words in _NOTES.items():
            if document[key]:
                print(f"  settings.{document['name']}: {words} {clean(', '.join(document[key]))}")
    for name, why in found.get("refused", {}).items():
        print(f"  with it, this site would no longer take settings.{name}: {clean(why)}")
    return 0


def _documents(text: str, source: str) -> dict[str, Any]:
    rows = []
    for body in toml_format.read(text, source, problems_of_document).values():
        if isinstance(body, FleetSettings):
            given = list(settings_in(values_of(body)))
            closed = (".".join(setting.unit) for setting in given if needs_delegation(setting))
            rows.append(
                {
                    "name": body.name,
                    "needs_delegation": list(dict.fromkeys(closed)),
                    "paths": [setting.value for setting in given if setting.is_path],
                    "needs_restart": [setting.key for setting in given if not is_live(setting.key)],
                }
            )
    return {"documents": rows}


def _own_file(text: str, source: str) -> dict[str, Any]:
    own, documents = parse_own(text, source), []
    with suppress(Corruption):  # it may be for another machine
        documents = read_state(own.settings).in_effect()
    return {"refused": dict(layered(own, documents).refused)}
