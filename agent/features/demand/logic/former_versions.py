"""Remembers which former version has answered for one that failed to load, also after the copy was given up.

The next request has the site try the broken version again and then load the former one, so the balancers' check names
that. Sites that have not tried hear of it by gossip, unless the version has worked somewhere.
"""

from typing import NamedTuple

from agent.features.demand.logic.site_environment import SiteEnvironment
from agent.logic.site.models.lifecycle import SiteModels
from agent.logic.site.models.member_index import MemberIndex
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_inventory import former_key


class _Former(NamedTuple):
    failed_key: bytes
    key: bytes
    is_announced: bool


class FormerVersions:
    """For the models that follow demand."""

    def __init__(self, surroundings: SiteEnvironment, site_models: SiteModels, index: MemberIndex) -> None:
        self._surroundings = surroundings
        self._site_models = site_models
        self._index = index
        self._own: dict[str, _Former] = {}

    def follow_loads(self) -> bool:
        """Note what answers here after a failed load; returns whether anything has changed."""
        before = self._own
        self._own = {}
        tried = self._surroundings.offered.keys() & {*self._surroundings.taken, *before}
        for model in filter(self._surroundings.has_failed_to_load, sorted(tried)):
            key = self._present_key(model)
            known = before.get(model)
            if known is None or known.failed_key != key:
                known = _Former(key, b"", is_announced=True)
            is_announced = known.is_announced and key not in self._index.ready
            self._own[model] = _Former(key, self._find_ready(model) or known.key, is_announced)
        return self._own != before

    def list_announced(self) -> list[bytes]:
        """Return the ``former_key`` of each model that is not known to load anywhere."""
        announced = (former for former in self._own.values() if former.key and former.is_announced)
        return [former_key(former.failed_key, former.key) for former in announced]

    def find(self, model: str) -> bytes:
        """Return the key of the former version that a request without a copy would get; empty if it would get none."""
        present = self._present_key(model)
        keys = self._surroundings.offered[model].keys
        own = self._own.get(model)
        if own is not None and own.failed_key == present and own.key in keys:
            return own.key
        return next((key for key in keys if self._surroundings.is_announced(model, former_key(present, key))), b"")

    def _present_key(self, model: str) -> bytes:
        return model_key(model, self._surroundings.offered[model].version.version)

    def _find_ready(self, model: str) -> bytes:
        items = self._site_models.items
        keys = self._surroundings.offered[model].keys
        return next((key for key in keys if key in items and items[key].stage == "ready"), b"")
