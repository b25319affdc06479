"""Adds the sections that features declare to the settings. The section of an absent feature is an unknown one."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from typing import Annotated, Any, NamedTuple, TypeVar

from agent.config.field_validators import IS_NAME
from agent.drivers.system.feature_registry import FeatureError, list_features, load
from agent.foundation.setting_declaration import NamedTables, named_tables, section
from agent.foundation.toml_reading import Keys, LengthLimit, Problem

T = TypeVar("T")


class LoadedSection(NamedTuple):
    """A ``Section`` of a manifest, with its references imported."""

    name: str
    before: str
    check: Callable[..., Iterable[Problem]] | None
    also_checked: tuple[str, ...]
    tables: NamedTables | None


@cache
def load_sections() -> dict[type[Any], LoadedSection]:
    """Return the sections of all features, by their dataclass."""
    sections = {}
    for feature in list_features():
        for declared in feature.manifest.settings:
            check = load(feature.qualify(declared.check)) if declared.check else None
            tables = load(feature.qualify(declared.tables)) if declared.tables else None
            part = load(feature.qualify(declared.part))
            sections[part] = LoadedSection(declared.name, declared.before, check, declared.also_checked, tables)
    return sections


def name_section(part: type[Any]) -> str:
    """Return the name of the section with this dataclass."""
    loaded = load_sections().get(part)
    if loaded is None:
        mend = f'add settings=(Section("NAME", "settings:{part.__name__}"),)'
        raise FeatureError(part.__module__, f"reads {part.__name__}, but declares no such section", mend=mend)
    return loaded.name


def with_feature_sections(settings: type[T]) -> type[T]:
    """Give a class a field for each section of a feature, before it is made a dataclass."""
    kinds = dict(settings.__annotations__)
    names = list(kinds)
    for part, loaded in load_sections().items():
        if loaded.name in kinds:
            problem = f"declares the section [{loaded.name}], which exists already"
            raise FeatureError(part.__module__, problem, mend="choose another name")
        if loaded.before and loaded.before not in names:
            problem = f"puts its section before the unknown section [{loaded.before}]"
            raise FeatureError(part.__module__, problem, mend="correct `before`, or leave it out")
        names.insert(names.index(loaded.before) if loaded.before else len(names), loaded.name)
        kinds[loaded.name], default = _declare_field(part, loaded.tables)
        setattr(settings, loaded.name, default)
    settings.__annotations__ = {name: kinds[name] for name in names}
    return settings


def _declare_field(part: type[Any], tables: NamedTables | None) -> tuple[object, object]:
    """Return the annotation and the default of a section's field."""
    if tables is None:
        return part, section(part)
    kind = Annotated[Mapping[str, part], LengthLimit(tables.count_max), Keys(IS_NAME)]  # type: ignore[valid-type]
    return kind, named_tables(example=tables.example, is_live=tables.is_live, stricter=tables.stricter)


def problems_of_features(settings: object) -> Iterator[Problem]:
    """Yield the problems of keys that do not fit together, in the sections of features."""
    for loaded in load_sections().values():
        if loaded.check:
            yield from loaded.check(*(getattr(settings, name) for name in (loaded.name, *loaded.also_checked)))
