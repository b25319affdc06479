"""Keeps the version that a site has answered with until the next one is ready at that site.

Such a version is a *stand-in*. It answers only the requests that name no version and cannot go to a site with the new
one, such as the frames of a camera, or could go there only over a metered link. A download can take days, so the site
remembers the version across restarts.
"""

from collections.abc import Callable, Container, Iterable, Mapping

from agent.foundation.database_write_requests import Delete, Put, Write
from agent.foundation.state_machine_interface import NEVER
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.site.models.lifecycle import SiteModels
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key
from agent.wire.messagepack_codec import pack

LAST_SERVED_KEY = "last served "
"""Start of the keys in the table ``meta``; the model's name follows."""
UNLOADING_S = 65.0
"""A busy site unloads a model only after a minute, because requests may still be waiting for it."""
MEMORY_SHARE = 0.5
"""Two versions are loaded together only if their files fit into this share of the memory; running takes more."""
_OUT_OF_MEMORY = ("memory", "bad_alloc")


class InterimVersions:
    """Remembers the last version of each model that has answered here, and says which of them are needed."""

    def __init__(self, stored: Iterable[ModelVersion], models: SiteModels, resources: SiteResources) -> None:
        self._stored = {version.name: version for version in stored}
        self._last_served = dict(self._stored)
        self._models = models
        self._resources = resources
        self._retry_at: dict[bytes, float] = {}
        """When to load a version again that did not fit beside its stand-in; ``NEVER`` once that has been done."""
        self._awaited: dict[bytes, ModelVersion] = {}
        self.versions: dict[bytes, ModelVersion] = {}
        """The current stand-ins, by key."""

    def update(
        self,
        deployed: Mapping[str, ModelVersion],
        usable: Callable[[ModelVersion], ModelVersion | None],
        served_elsewhere: Container[bytes],
        lacking_code: Container[str],
        handed_over: Container[str],
        now: float,
    ) -> None:
        """Choose the stand-ins.

        Args:
            deployed: the version of each model that is placed at this site and is to answer by default.
            usable: returns the current document of a version, or None if the version may not answer here any more.
            served_elsewhere: the keys of the versions that are ready at other sites.
            lacking_code: the models that have just turned out to need their job's code, which is not loaded yet.
            handed_over: the models that stay only until other sites serve them.
            now: monotonic seconds.
        """
        self._last_served = {
            name: version for name, version in self._last_served.items() if name in deployed or name in handed_over
        }
        self._awaited = {model_key(name, version.version): version for name, version in deployed.items()}
        self.note_ready(lacking_code)
        self._retry_at = {key: at for key, at in self._retry_at.items() if key in self._awaited}
        self.versions = {}
        for key, successor in self._awaited.items():
            if now >= self._retry_at.get(key, NEVER):
                self._retry_at[key] = NEVER
                self._models.retry(key)
            last = self._last_served.get(successor.name)
            last = usable(last) if last is not None and last.version != successor.version else None
            # Room is made only for a version that is known to work.
            if last is not None and not (key in served_elsewhere and self._must_make_room(last, key, now)):
                self.versions[model_key(last.name, last.version)] = last

    def last_served(self) -> Mapping[str, ModelVersion]:
        """Return the last version that has answered here, by model."""
        return self._last_served

    def forget(self, name: str) -> None:
        """The site has given a model up."""
        self._last_served.pop(name, None)

    def note_ready(self, lacking_code: Container[str] = ()) -> None:
        """Remember the deployed versions that have become ready."""
        for key, version in tuple(self._awaited.items()):
            if version.name not in lacking_code and self._models.can_answer(version.name, version.version):
                self._last_served[version.name] = self._awaited.pop(key)

    def _must_make_room(self, last: ModelVersion, key: bytes, now: float) -> bool:
        """Whether the new version with this key can only be loaded once ``last`` is unloaded."""
        successor = self._models.items.get(key)
        if successor is None or successor.stage == "fetching" or successor.unable:
            return False
        if self._resources.has_gpus_for(last) or self._resources.has_gpus_for(successor.version):
            return False  # ``version_switches`` makes room on the GPUs
        if successor.stage != "refused":
            is_too_large = 0 < MEMORY_SHARE * self._resources.memory_bytes < last.bytes + successor.version.bytes
            return is_too_large or key in self._retry_at
        if any(word in successor.reason for word in _OUT_OF_MEMORY):
            return self._retry_at.setdefault(key, now + UNLOADING_S) != NEVER
        return False

    def wake_at(self) -> float:
        """When ``update`` is due."""
        return min(self._retry_at.values(), default=NEVER)

    def take_writes(self) -> list[Write]:
        """Return the rows that have changed."""
        before = self._stored
        self._stored = dict(self._last_served)
        writes: list[Write] = [Delete("meta", (LAST_SERVED_KEY + name,)) for name in before if name not in self._stored]
        for name, version in self._stored.items():
            if before.get(name) != version:
                writes.append(Put("meta", {"key": LAST_SERVED_KEY + name, "value": pack(version)}))
        return writes
