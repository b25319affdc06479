"""Finds the optional features by the names in ``agent.features``, and imports what their manifests refer to.

This is the core's only way to a feature.
"""

from collections.abc import Callable, Iterable
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

from agent.foundation.feature_manifest import Manifest, Reference
from agent.foundation.package_folder import PACKAGE_FOLDER

PACKAGE: Final = "agent.features"

T = TypeVar("T")


class ListedFeature(NamedTuple):
    """A feature of this program."""

    name: str
    folder: Path
    manifest: Manifest

    def qualify(self, reference: Reference) -> str:
        """Return the reference with the full name of its module."""
        return f"{PACKAGE}.{self.name}.{reference}"


@cache
def list_features() -> tuple[ListedFeature, ...]:
    """Return the features in the order of their list. This imports only their manifests."""
    features: dict[str, ListedFeature] = {}
    for name in import_module(PACKAGE).NAMES:
        manifest: Manifest = import_module(f"{PACKAGE}.{name}.manifest").MANIFEST
        missing = ", ".join(required for required in manifest.requires if required not in features)
        assert not missing, f"the feature {name} requires {missing}, which must come before it in {PACKAGE}.NAMES"
        features[name] = ListedFeature(name, PACKAGE_FOLDER / "features" / name, manifest)
    return tuple(features.values())


def load(qualified: str) -> Any:
    """Import ``module:name``, where the module has its full name."""
    module, _, name = qualified.partition(":")
    return getattr(import_module(module), name)


def load_all(references_of: Callable[[Manifest], Iterable[Reference]]) -> list[Any]:
    """Import what all features have declared at one extension point, in the order of their list."""
    return [
        load(feature.qualify(reference)) for feature in list_features() for reference in references_of(feature.manifest)
    ]


def has_part(replaces: str) -> bool:
    """Whether a feature replaces the core's class of this name. This imports nothing."""
    return any(part.replaces == replaces for feature in list_features() for part in feature.manifest.parts)


def load_part(base: type[T]) -> type[T]:
    """Return the subclass that a feature has declared in place of ``base``, or else ``base``."""
    found = load_all(lambda manifest: (part.subclass for part in manifest.parts if part.replaces == base.__name__))
    assert len(found) <= 1, f"several features replace {base.__name__}"
    return found[0] if found else base
