"""The options and the result of ``apply_file`` and ``diff_file``."""

import argparse
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from agent.cli.shared.client import Json
from agent.logic.catalog.pruning import Entries, Pruning
from agent.logic.catalog.toml_format import changes

DIFFERS = 3
"""Exit code of ``diff``: neither a failure (1) nor wrong usage (2)."""

State = Literal["new", "changed", "unchanged", "adopted", "pruned", "kept"]


@dataclass(frozen=True, slots=True)
class ApplyOptions:
    """A catalog file; ``commands.txt`` explains the other fields."""

    file: Path
    prune: bool = False
    same_file: bool = False


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """What a file does to one entry of the catalog."""

    kind: str
    name: str
    state: State
    """``adopted``: unchanged, but recorded as an entry of this file. ``kept``: it has left the file, and stays."""
    changes: tuple[str, ...] = ()
    """A line for each key that changes."""
    reason: str = ""
    """Why it is kept."""


@dataclass(frozen=True, slots=True)
class CatalogChanges:
    """What applying a file has changed, or would change."""

    file_name: str
    """The ``name`` in the file; empty if it has none."""
    entries: tuple[CatalogEntry, ...]
    """Those of the file, and those that have left it."""

    @property
    def changed(self) -> tuple[CatalogEntry, ...]:
        """The entries that are new, changed or pruned."""
        return self._select("new", "changed", "pruned")

    @property
    def deployments(self) -> tuple[str, ...]:
        """The models whose deployments the file lists."""
        listed = self._select("new", "changed", "unchanged", "adopted")
        return tuple(entry.name for entry in listed if entry.kind == "deployment")

    @property
    def differs(self) -> bool:
        """Whether the catalog was not yet as the file says."""
        return bool(self.changed or self._select("adopted"))

    def as_apply_json(self) -> Json:
        """Return what ``atoll apply --json`` prints."""
        return {"changed": [*map(_name, self.changed)], **self._describe_pruning()}

    def as_diff_json(self) -> Json:
        """Return what ``atoll diff --json`` prints."""
        differs = [{**_name(entry), "changes": [*entry.changes]} for entry in self.changed]
        return {"differs": differs, **self._describe_pruning()}

    def _select(self, *states: State) -> tuple[CatalogEntry, ...]:
        return tuple(entry for entry in self.entries if entry.state in states)

    def _describe_pruning(self) -> Json:
        if not self.file_name:
            return {}
        return {
            "pruned": [*map(_name, self._select("pruned"))],
            "kept": [{**_name(entry), "reason": entry.reason} for entry in self._select("kept")],
            "adopted": [*map(_name, self._select("adopted"))],
        }


def read_apply_options(args: argparse.Namespace) -> ApplyOptions:
    """Return the options of a parsed ``atoll apply`` or ``atoll diff``."""
    return ApplyOptions(args.file, args.prune, args.same_file)


def list_entries(wanted: Entries, present: Entries, pruning: Pruning) -> Iterator[CatalogEntry]:
    """Compare a file's entries with those of the catalog."""
    for key, body in wanted.items():
        if (former := present.get(key)) != body:
            state: State = "new" if former is None else "changed"
            yield CatalogEntry(key.kind, key.name, state, tuple(changes(former, body)))
        elif key not in pruning.adopted:
            yield CatalogEntry(key.kind, key.name, "unchanged")
    for key in pruning.adopted:
        yield CatalogEntry(key.kind, key.name, "adopted")
    for key, body in pruning.pruned.items():
        yield CatalogEntry(key.kind, key.name, "pruned", tuple(changes(present.get(key), body)))
    for key, reason in pruning.kept.items():
        yield CatalogEntry(key.kind, key.name, "kept", reason=reason)


def _name(entry: CatalogEntry) -> Json:
    return {"kind": entry.kind, "name": entry.name}
