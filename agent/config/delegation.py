"""Who may set each setting: any admin, an admin to whom the site has delegated it, or only the site's own file."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import is_dataclass
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, get_args, get_origin

from agent.config.declarations import ANY, entries
from agent.config.sections.site import FleetSection
from agent.config.settings import SiteSettings
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, Declaration, declaration_of
from agent.foundation.toml_reading import KeyPath, Problem, keys_of


class Setting(NamedTuple):
    """One key of a file or a document."""

    path: KeyPath
    declared: Declaration
    unit: KeyPath
    """What one source sets as a whole: the key, or the named table that it is in."""
    is_path: bool
    value: Any

    @property
    def key(self) -> str:
        """As people write it."""
        return ".".join(self.path)


def settings_in(
    given: Mapping[str, Any], table: type[Any] = SiteSettings, path: KeyPath = (), unit: KeyPath = ()
) -> Iterator[Setting]:
    """Yield each key of sections that have the form of ``table``."""
    for name, value in given.items():
        key, here = keys_of(table)[name], (*path, name)
        kind, declared = key.kind, declaration_of(key.entry)
        if get_origin(kind) is Mapping:
            for free, inner in value.items():
                named = (*here, free)
                yield from settings_in(inner, get_args(kind)[1], named, unit or named)
        elif isinstance(kind, type) and is_dataclass(kind):
            yield from settings_in(value, kind, here, unit)
        elif declared.is_source and value.strip().startswith("/"):
            yield Setting(here, declared, unit or here, True, value if value.startswith("/") else value.strip())
        else:
            yield Setting(here, declared, unit or here, Path in (kind, *get_args(kind)), value)


def is_secret(setting: Setting) -> bool:
    """Whether the value is a secret, or has one in a place where people paste them."""
    holds_secret = setting.declared.holds_secret
    return holds_secret is not None and not setting.is_path and holds_secret(setting.value)


def why_never(setting: Setting) -> str:
    """Why no document may have this setting; empty if some may. It does not repeat the value."""
    if is_secret(setting):
        return (
            f"{setting.key} holds a secret, and every member can read the catalog; keep the secret in a file at"
            " the site, and name that file"
        )
    if setting.declared.set_by != FILE_ONLY:
        return ""
    return f"{setting.key} can be set only in a site's own file"


def needs_delegation(setting: Setting) -> bool:
    """Whether a site takes this setting only if its file delegates it."""
    return setting.declared.set_by != ANY_ADMIN and setting.value not in setting.declared.harmless


def is_delegated(setting: Setting, fleet: FleetSection) -> bool:
    """Whether the site's file lets documents set the key."""
    above = (".".join(setting.unit[:length]) for length in range(1, len(setting.unit) + 1))
    return any(name in fleet.delegate for name in (ANY, *above))


def is_in_paths(setting: Setting, fleet: FleetSection, own: Iterable[Setting]) -> bool:
    """Whether the site's file, which sets ``own``, lets documents name the path of this setting.

    What the file names stays the file's: under another name, its data sets and secrets would have none of its rules.
    """
    if not setting.is_path:
        return True
    path = Path(setting.value)
    taken = (Path(its.value) for its in own if its.is_path and its.declared.set_by == DELEGATED)
    if any(path.is_relative_to(other) or other.is_relative_to(path) for other in taken):
        return False
    return any(path.is_relative_to(folder) for folder in fleet.paths)


def problems_of_fleet(settings: SiteSettings) -> Iterator[Problem]:
    """Yield what is wrong with ``[fleet]``; a misspelt entry would silently delegate nothing."""
    for name in settings.fleet.delegate:
        known = _delegable()
        # A named table is delegated as a whole, not key by key.
        is_table = any(
            name.startswith(key[:-1])
            and not ("." in name[len(key) - 1 :] and f"{key}.{name.rpartition('.')[2]}" in known)
            for key in known
            if key.endswith(f".{ANY}")
        )
        if ANY in name[1:] or not (name in known or is_table):
            plain = [key for key in known if ANY not in key]
            near = get_close_matches(name, plain, n=1)
            meant = f"did you mean {near[0]!r}?" if near else "see docs/operate/fleet-settings.md"
            told = f"fleet.delegate has {name!r}, which cannot be delegated; {meant}"
            yield Problem(("fleet", "delegate"), told)
    for folder in settings.fleet.paths:
        keys = settings.identity_dir
        if keys.is_relative_to(folder) or folder.is_relative_to(keys):
            told = f"fleet.paths has {str(folder)!r}, where this site's keys are; name a directory with only data"
            yield Problem(("fleet", "paths"), told)


@cache
def _delegable() -> frozenset[str]:
    """The keys that documents may set, and the sections that they are in."""
    parts = [entry.name.split(".") for entry in entries() if entry.declared.set_by != FILE_ONLY]
    return frozenset({ANY, *(".".join(key[: n + 1]) for key in parts for n in range(len(key)))})
