"""Remembers where a model should be served but is not, so that a request's label is not blamed for an outage."""

from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Deployment, Key
from agent.wire.gateway_control_messages import model_key


class MissingServers:
    """The members that have served a deployed version, and are now down or have withdrawn it."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._served: dict[SiteId, frozenset[bytes]] = {}
        """What each member served when it was last seen."""
        self._missing: dict[SiteId, frozenset[bytes]] = {}
        self._names: dict[bytes, str] = {}
        """The deployed versions' model names, by key."""
        self.changes = 0

    def follow(self, other: SiteId) -> None:
        """Take a member's present state."""
        member = self._site.swim.members().get(other)
        announced = frozenset[bytes]() if member is None else member.ready
        served = announced if self._is_running(other) else frozenset()
        before = self._served.get(other, announced)
        self._served[other] = served
        if served == before:
            return
        if not self._names:
            self._read_deployed()
        former = self._missing.pop(other, frozenset())
        missing = frozenset(key for key in (former | before) - served if self._is_meant(other, key))
        if missing:
            self._missing[other] = missing
        self.changes += missing != former

    def jurisdictions(self) -> dict[bytes, set[str]]:
        """Return where each version lacks a server."""
        self._read_deployed()
        found: dict[bytes, set[str]] = {}
        for other, keys in self._missing.items():
            if (identity := self._site.identities.get(other)) is not None:
                for key in keys:
                    if self._is_meant(other, key):
                        found.setdefault(key, set()).add(identity.claims.jurisdiction)
        return found

    def _read_deployed(self) -> None:
        self._names = {model_key(name, version): name for name, version in self._site.versions.deployed().items()}

    def _is_running(self, other: SiteId) -> bool:
        member = self._site.swim.members().get(other)
        return member is not None and member.state in ("alive", "suspect")

    def _is_meant(self, other: SiteId, key: bytes) -> bool:
        """Whether the catalog still wants the version at that member."""
        site = self._site
        identity = site.identities.get(other)
        if identity is None or key not in self._names:
            return False
        entry = site.catalog.get(Key("deployment", self._names[key]))
        if entry is None or not isinstance(deployment := entry.body, Deployment):
            return True  # a job has published it
        version = site.catalog.model(deployment.model, deployment.version)
        may_withdraw = version is not None and version.kind.keeps_trying
        if deployment.replicas and self._is_running(other) and not may_withdraw:
            return False  # its replica has moved
        return selects(deployment, (), place_of(identity.claims), site.identities.groups)
