"""Adds the sections that features declare to the settings. The section of an absent feature is an unknown one."""

from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import Any, NamedTuple, TypeVar

from agent.drivers.system.feature_registry import list_features, load
from agent.foundation.setting_declaration import section
from agent.foundation.toml_reading import Problem

T = TypeVar("T")


class LoadedSection(NamedTuple):
    """A ``Section`` of a manifest, with its references imported."""

    name: str
    before: str
    check: Callable[..., Iterable[Problem]] | None
    also_checked: tuple[str, ...]


@cache
def load_sections() -> dict[type[Any], LoadedSection]:
    """Return the sections of all features, by their dataclass."""
    sections = {}
    for feature in list_features():
        for declared in feature.manifest.settings:
            check = load(feature.qualify(declared.check)) if declared.check else None
            part = load(feature.qualify(declared.part))
            sections[part] = LoadedSection(declared.name, declared.before, check, declared.also_checked)
    return sections


def with_feature_sections(settings: type[T]) -> type[T]:
    """Give a class a field for each section of a feature, before it is made a dataclass."""
    kinds = dict(settings.__annotations__)
    names = list(kinds)
    for part, loaded in load_sections().items():
        assert loaded.name not in kinds, f"the section [{loaded.name}] is declared twice"
        names.insert(names.index(loaded.before) if loaded.before else len(names), loaded.name)
        kinds[loaded.name] = part
        setattr(settings, loaded.name, section(part))
    settings.__annotations__ = {name: kinds[name] for name in names}
    return settings


def problems_of_features(settings: object) -> Iterator[Problem]:
    """Yield the problems of keys that do not fit together, in the sections of features."""
    for loaded in load_sections().values():
        if loaded.check:
            yield from loaded.check(*(getattr(settings, name) for name in (loaded.name, *loaded.also_checked)))
