"""Finds the optional features by the names in ``agent.features``, and imports what their manifests refer to.

This is the core's only way to a feature.
"""

from collections.abc import Callable, Iterable
from functools import cache
from importlib import import_module
from os.path import normpath
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple, TypeVar

from agent.foundation.errors import AtollError, Refused
from agent.foundation.feature_manifest import Manifest, Reference
from agent.foundation.package_folder import PACKAGE_FOLDER

PACKAGE: Final = "agent.features"

LIST_FILE: Final = "../__init__.py"
"""The file with ``NAMES``, as seen from a feature's folder."""

T = TypeVar("T")


class FeatureError(AtollError, AssertionError):
    """A feature is declared wrongly. That is a broken invariant, with a message for the feature's author."""

    def __init__(self, feature: str, problem: str, *, mend: str, file: str = "manifest.py") -> None:
        """Compose the message.

        Args:
            feature: its name, or the full name of something in it.
            problem: continues the sentence "the feature NAME ...".
            mend: how to fix it.
            file: where to fix it, relative to the feature's folder.
        """
        name = name_feature(feature)
        place = normpath(PACKAGE_FOLDER / "features" / name / file)
        super().__init__(f"the feature {name} {problem}", why=f"see {place}", mend=mend)


def name_feature(qualified: str) -> str:
    """Return the name of the feature that a module or a qualified reference belongs to."""
    return qualified.removeprefix(f"{PACKAGE}.").partition(".")[0]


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
        manifest = _import_manifest(name)
        _check_tuples(name, manifest)
        if missing := ", ".join(required for required in manifest.requires if required not in features):
            problem = f"requires {missing}, which must come before it in NAMES"
            raise FeatureError(name, problem, file=LIST_FILE, mend="add or move that line, or remove both features")
        features[name] = ListedFeature(name, PACKAGE_FOLDER / "features" / name, manifest)
    return tuple(features.values())


def _import_manifest(name: str) -> Manifest:
    module = _import_if_present(f"{PACKAGE}.{name}.manifest")
    if module is None:
        mend = "spell the name as its folder, and put a manifest.py into that"
        raise FeatureError(name, "is in NAMES, but has no manifest", file=LIST_FILE, mend=mend)
    manifest = getattr(module, "MANIFEST", None)
    if not isinstance(manifest, Manifest):
        raise FeatureError(name, "declares no MANIFEST", mend="write MANIFEST = Manifest(...)")
    return manifest


def _check_tuples(feature: str, declaration: Any) -> None:
    """Refuse ``("a")`` for ``("a",)`` in a named tuple of a manifest, and in those that it contains."""
    for field, value in zip(declaration._fields, declaration, strict=True):
        is_tuple = type(value) is tuple
        if not is_tuple and declaration._field_defaults.get(field) == ():
            mend = f"write {field}=(...,), with a comma also after a single entry"
            raise FeatureError(feature, f"has no tuple in `{field}`", mend=mend)
        for entry in value if is_tuple else (value,):
            if isinstance(entry, tuple) and type(entry) is not tuple:
                _check_tuples(feature, entry)


def _import_if_present(module: str) -> ModuleType | None:
    """Return None if the module itself is absent. A library that it lacks still raises ``ImportError``."""
    try:
        return import_module(module)
    except ModuleNotFoundError as error:
        if f"{module}.".startswith(f"{error.name}."):
            return None
        raise


def require_feature(name: str, what: str) -> None:
    """Raise ``Refused`` with the text ``what`` if this program is built without the feature."""
    if all(feature.name != name for feature in list_features()):
        raise Refused(what, why=f"this program lacks the feature {name}", mend="install a build of Atoll that has it")


def load(qualified: str, *, declared_in: str = "manifest.py") -> Any:
    """Import ``module:name``, where the module has its full name. ``declared_in`` is the ``file`` of an error."""
    module_name, _, name = qualified.partition(":")
    if not qualified.startswith(f"{PACKAGE}."):
        return getattr(import_module(module_name), name)

    if not name:
        problem, mend = "which is not of the form module:name", "put a colon before the name"
    elif (module := _import_if_present(module_name)) is None:
        problem, mend = "but has no such module", "correct the reference, or restore the module's file"
    elif not hasattr(module, name):
        problem, mend = f"but that module has no {name}", "correct the reference, or define the name"
    else:
        return getattr(module, name)
    reference = qualified.removeprefix(f"{PACKAGE}.").partition(".")[2]
    raise FeatureError(qualified, f"refers to {reference!r}, {problem}", file=declared_in, mend=mend)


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
