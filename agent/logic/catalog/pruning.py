"""Decides which entries ``atoll apply --prune`` withdraws.

A file with a name leaves a record of its entries in the catalog, so every admin at every site prunes the same. An entry
is pruned only if it is in that record, still has the content that the file gave it, and no other file lists it.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import PurePosixPath

from agent.logic.catalog.document_lifetime import is_withdrawn, withdrawn
from agent.logic.catalog.toml_format import write
from agent.wire.catalog_documents import Body, Deployment, FleetSettings, Key, ModelVersion
from agent.wire.documents.applied_file import FILE, HASH_BYTES, AppliedEntry, AppliedFile, key_hash, text_hash
from agent.wire.documents.kinds import key_of
from agent.wire.documents.stream import Stream

Entries = Mapping[Key, Body]
GIVEN_UP = bytes(HASH_BYTES)
"""As the content of an entry that has gone to a file without a name. It stays recorded, so that a prune can say so."""


@dataclass(slots=True)
class Pruning:
    """What follows from a file besides the changes of the entries that it lists."""

    pruned: dict[Key, Body] = field(default_factory=dict)
    kept: dict[Key, str] = field(default_factory=dict)
    """Why entries stay although they have left the file."""
    adopted: list[Key] = field(default_factory=list)
    """Entries that are in the catalog as the file has them, but not yet in its record."""
    records: list[AppliedFile] = field(default_factory=list)
    """The records that change."""


def plan(record: AppliedFile, wanted: Entries, present: Entries, needed: Mapping[Key, str], *, prune: bool) -> Pruning:
    """Compare a named file with its record; ``needed``: why entries must stay, beyond what the catalog shows."""
    former = {entry.key: entry for entry in record.entries}
    entries = {key: _entry(body) for key, body in wanted.items()}
    found = Pruning()
    found.adopted = [
        key for key, entry in entries.items() if former.get(entry.key) != entry and present.get(key) == wanted[key]
    ]
    others = (other for other in _records(present) if other.name != record.name)
    listed_by = {entry.key: other.name for other in others for entry in other.entries if entry.is_listed}
    for key, body in present.items():
        if key in wanted or (entry := former.get(key_hash(key))) is None or is_withdrawn(body):
            continue
        if not prune:
            entries[key] = replace(entry, is_listed=False)
        elif entry.key in listed_by:
            found.kept[key] = f"the file {listed_by[entry.key]!r} has it now"
        elif entry.content == GIVEN_UP:
            found.kept[key] = "it was applied from a file without a name since, and no longer belongs to this one"
        elif entry.content != _entry(body).content:
            found.kept[key] = "it was changed since this file was applied, and no longer belongs to it"
        else:
            found.pruned[key] = withdrawn(body)
    for key, why in {**needed, **_versions_in_use({**present, **wanted, **found.pruned})}.items():
        if found.pruned.pop(key, None):
            found.kept[key] = why
            entries[key] = replace(former[key_hash(key)], is_listed=False)
    record = replace(record, entries=tuple(sorted(entries.values(), key=lambda entry: entry.key)))
    found.records = [record] if record != present.get(key_of(record)) else []
    return found


def plan_without_name(wanted: Entries, present: Entries) -> Pruning:
    """Let no named file prune the entries of a file without a name, because they may have moved to it."""
    moved = {*map(key_hash, wanted)}
    found = Pruning()
    for record in _records(present):
        entries = tuple(
            AppliedEntry(entry.key, GIVEN_UP, is_listed=False) if entry.key in moved else entry
            for entry in record.entries
        )
        if entries != record.entries:
            found.records.append(replace(record, entries=entries))
    return found


def list_paused_by_command(name: str, wanted: Entries, present: Entries) -> list[Key]:
    """Return the entries that are as this named file has last applied them, but for a pause of their rollout."""
    record = record_of(name, present) if name else None
    applied = set() if record is None else set(record.entries)
    found = []
    for key, body in wanted.items():
        former = present.get(key)
        if isinstance(former, Deployment | FleetSettings) and former.rollout is not None and former.rollout.is_paused:
            resumed = replace(former, rollout=replace(former.rollout, is_paused=False))
            if _entry(resumed) == _entry(body) and _entry(body) in applied:
                found.append(key)
    return found


def record_of(name: str, present: Entries) -> AppliedFile | None:
    """Return the record of the file with this name, if it has entries."""
    record = present.get(Key(FILE, name))
    return record if isinstance(record, AppliedFile) and record.entries else None


def is_same_file(record: AppliedFile, path: str, repository: bytes, wanted: Entries) -> bool:
    """Whether the file at ``path`` is the record's, and no other file with the same name."""
    is_other_repository = bool(repository and record.repository) and repository != record.repository
    if path == record.path and not is_other_repository:
        return True
    old = PurePosixPath(record.path)
    new = PurePosixPath(path)
    # Only the entries tell a fork from another repository, and without Git another checkout from another file.
    is_outside_git = old.name == new.name and (old.is_absolute() or new.is_absolute())
    may_be_same = path == record.path or "-" in (path, record.path) or is_outside_git
    return may_be_same and not {*map(key_hash, wanted)}.isdisjoint(entry.key for entry in record.entries)


def _versions_in_use(catalog: Entries) -> dict[Key, str]:
    found = {}
    for key, body in catalog.items():
        versions = [body.model] if isinstance(body, Stream) and body.is_active else []
        if isinstance(body, Deployment) and body.is_active:
            previous = body.rollout.previous if body.rollout else ""
            versions = [f"{body.model}:{version}" for version in (body.version, previous)]
        for version in versions:
            found[Key("model", version)] = f"{key.kind} {key.name} needs it"
            if isinstance(model := catalog.get(Key("model", version)), ModelVersion) and model.base:
                found[Key("model", model.base)] = f"it is the base of the adapter {version}"
    return found


def _records(present: Entries) -> list[AppliedFile]:
    return [body for body in present.values() if isinstance(body, AppliedFile)]


def _entry(body: Body) -> AppliedEntry:
    # The file's form lacks what commands add without changing the entry, such as the number of an attempt.
    return AppliedEntry(key_hash(key_of(body)), text_hash(write(body)))
