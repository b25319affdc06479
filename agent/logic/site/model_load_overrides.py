"""Models that an operator loaded or unloaded at this site against the catalog.

An override lasts until the opposite is decided here. One for a version takes precedence over one
for the whole model. Residency is never overridden.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime

from agent.foundation.database_write_requests import Delete, Put, Scalar, Write
from agent.foundation.errors import Busy, NotFound, Refused
from agent.foundation.frozen_struct import Struct
from agent.foundation.letter_case import suggest_other_case
from agent.wire.catalog_documents import ModelVersion
from agent.wire.residency_matching import Group, is_within

OVERRIDES_MAX = 4096
"""Far more than the model versions that a site can hold; each is a row that is read at start."""
WHO_CHARS_MAX = 200

ALL = ""
"""Stands for all versions of a model, also those published later."""

NameAndVersion = tuple[str, str]
"""Model name and version."""


class ModelOverride(Struct):
    """One load or unload."""

    name: str
    version: str
    """A version, or ``ALL``."""
    is_served: bool
    """True: serve it in addition to the catalog's models. False: do not serve it."""
    who: str
    """Who decided, for a person."""
    at_s: float
    """Unix time."""

    def __str__(self) -> str:
        """For example ``unloaded by the operator at 2026-11-26 16:40:05 UTC``."""
        at = f"{datetime.fromtimestamp(self.at_s, UTC):%Y-%m-%d %H:%M:%S} UTC"
        return f"{'loaded' if self.is_served else 'unloaded'} by {self.who} at {at}"

    @property
    def reference(self) -> str:
        """The model as written on the command line: ``NAME`` or ``NAME:VERSION``."""
        return self.name + (f":{self.version}" if self.version else "")


class ModelOverrides:
    """All overrides of one site."""

    def __init__(self, stored: Iterable[ModelOverride]) -> None:
        """``stored``: as read from the database."""
        self._known = {(override.name, override.version): override for override in stored}

    def __len__(self) -> int:
        """Number of overrides."""
        return len(self._known)

    def __iter__(self) -> Iterator[ModelOverride]:
        """All overrides."""
        return iter(self._known.values())

    def get(self, name: str, version: str) -> ModelOverride | None:
        """The override that applies to a model version."""
        return self._known.get((name, version)) or self._known.get((name, ALL))

    def is_unloaded(self, name: str, version: str) -> bool:
        """Whether the version must not be served here."""
        found = self.get(name, version)
        return found is not None and not found.is_served

    def unload(self, wanted: ModelOverride) -> list[Write]:
        """Stop serving a version, or all versions of a model; returns the rows to store first."""
        writes: list[Write] = []
        if wanted.version == ALL:
            writes += self._forget(key for key in self._known if key[0] == wanted.name)
        return [*writes, *self._keep(wanted)]

    def load(
        self,
        name: str,
        version: str,
        targets: Iterable[str],
        planned: Collection[NameAndVersion],
        who: str,
        at_s: float,
    ) -> list[Write]:
        """Serve a version, or a model (``ALL``), again; returns the rows to store first.

        Args:
            name: of the model.
            version: remove the overrides of this version, or with ``ALL`` every unload of the
                model.
            targets: the versions to serve.
            planned: what the catalog places here; needs no override.
            who: who decided, for a person.
            at_s: Unix time.
        """
        writes = self._forget(
            key
            for key, override in self._known.items()
            if key[0] == name and (key[1] == version or (version == ALL and not override.is_served))
        )
        for target in targets:
            if (name, target) not in planned or self.is_unloaded(name, target):
                writes += self._keep(ModelOverride(name, target, True, who[:WHO_CHARS_MAX], at_s))
        return writes

    def require_room(self, name: str, version: str) -> None:
        """Raise ``Busy`` if there are too many overrides; replacing one is always possible."""
        is_replacing = (name, version) in self._known or (
            version == ALL and any(key[0] == name and not override.is_served for key, override in self._known.items())
        )
        if len(self._known) >= OVERRIDES_MAX and not is_replacing:
            raise Busy(
                "this site can remember no more loads and unloads",
                why=f"there are {len(self._known)}",
                mend="atoll model load NAME forgets all that unload versions of that model",
            )

    def apply(
        self,
        planned: Sequence[ModelVersion],
        every: Mapping[NameAndVersion, ModelVersion],
        place: str,
        groups: Sequence[Group],
    ) -> list[ModelVersion]:
        """The versions to serve here.

        Args:
            planned: what the catalog places here.
            every: all published versions.
            place: this site's jurisdiction.
            groups: named groups of jurisdictions.
        """
        served = [model for model in planned if not self.is_unloaded(model.name, model.version)]
        present = {(model.name, model.version) for model in served}
        for key, decision in sorted(self._known.items()):
            version = every.get(key)
            if (
                decision.is_served
                and version is not None
                and key not in present
                and is_within(place, version.residency, groups)
            ):
                served.append(version)
        return served

    def _keep(self, one: ModelOverride) -> list[Write]:
        self._known[one.name, one.version] = one
        row: dict[str, Scalar] = {
            "name": one.name,
            "version": one.version,
            "is_served": one.is_served,
            "who": one.who,
            "at_s": one.at_s,
        }
        return [Put("overrides", row)]

    def _forget(self, keys: Iterable[NameAndVersion]) -> list[Write]:
        gone = list(keys)
        for key in gone:
            del self._known[key]
        return [Delete("overrides", key) for key in gone]


def find_versions(every: Mapping[NameAndVersion, ModelVersion], name: str, version: str) -> list[ModelVersion]:
    """The versions that ``name`` and ``version`` select, in the order of their names.

    Raises:
        NotFound: the catalog has none of them.
    """
    found = [model for _, model in sorted(every.items()) if model.name == name]
    matching = [model for model in found if version in (ALL, model.version)]
    if not matching:
        known = ", ".join(model.version for model in found)
        raise NotFound(
            f"the catalog has no model {name!r}" + (f" version {version!r}" if version else ""),
            why=f"known are {known}" if known else "",
            mend=suggest_other_case(name, (model.name for model in every.values()))
            or "publish it with atoll model push",
        )
    return matching


def allowed_versions(versions: Sequence[ModelVersion], place: str, groups: Sequence[Group]) -> list[ModelVersion]:
    """Those that may be held in a jurisdiction.

    Raises:
        Refused: none may.
    """
    allowed = [version for version in versions if is_within(place, version.residency, groups)]
    if not allowed:
        label = ", ".join(versions[0].residency)
        raise Refused(
            f"model {versions[0].name!r} must not be held here",
            why=f"its residency is {label}, this site is in {place}",
            mend="a residency is never overridden; use a site within it",
        )
    return allowed
