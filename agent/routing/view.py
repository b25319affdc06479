"""What the gateway knows of its site and the cluster, kept up to date by the control process's changes."""

import sys
from collections.abc import Collection, Iterable

from agent.foundation.ids import Digest, SiteId
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import (
    BlobLabel,
    KnownModel,
    LocalModel,
    RemoteSite,
    ViewChange,
)


class View:
    """The sum of all changes so far; a change costs time by its own size only."""

    def __init__(self, first: ViewChange) -> None:
        """Start with what ``first`` adds."""
        self.local: dict[bytes, LocalModel] = {}
        self.known: dict[bytes, KnownModel] = {}
        self.sites: dict[SiteId, RemoteSite] = {}
        self.revoked: set[SiteId] = set()
        self.policies: tuple[Policy, ...] = ()
        """Active policies, sorted by name."""
        self._versions: dict[str, dict[bytes, KnownModel]] = {}
        self._named: dict[str, SiteId] = {}
        self._labels: dict[Digest, str] = {}
        """Joined by commas: the garbage collector skips a dict that holds only bytes and strings."""
        self.apply(first)

    def __len__(self) -> int:
        """Number of models, sites and policies."""
        return len(self.local) + len(self.known) + len(self.sites) + len(self.policies)

    def apply(self, change: ViewChange) -> None:
        """Add, replace and remove what the change names."""
        self.site, self.name, self.jurisdiction = change.site, change.name, change.jurisdiction
        self.groups, self.vocabulary = change.groups, change.vocabulary
        self.is_draining = change.is_draining
        self.throttled_because, self.refuses_all = change.throttled_because, change.refuses_all
        self.revoked.difference_update(change.revoked_gone)
        self.revoked.update(change.revoked)
        if change.policies or change.policies_gone:
            policies = {one.name: one for one in (*self.policies, *change.policies)}
            names = sorted(policies.keys() - change.policies_gone)
            self.policies = tuple(policies[name] for name in names)
        for key in change.local_gone:
            self.local.pop(key, None)
        self.local.update((model.key, model) for model in change.local)
        self._apply_known(change.known, change.known_gone)
        self._apply_sites(change.sites, change.sites_gone)
        for digest in change.blobs_gone:
            self._labels.pop(digest, None)
        for label in change.blobs:
            self.set_label(label)

    def _apply_known(self, models: Iterable[KnownModel], gone: Iterable[bytes]) -> None:
        for key in gone:
            if (model := self.known.pop(key, None)) is not None:
                del self._versions[model.name][key]
                if not self._versions[model.name]:
                    del self._versions[model.name]
        for model in models:
            self.known[model.key] = self._versions.setdefault(model.name, {})[model.key] = model

    def _apply_sites(self, sites: Iterable[RemoteSite], gone: Iterable[SiteId]) -> None:
        for site in gone:
            remote = self.sites.pop(site, None)
            if remote is not None and self._named.get(remote.name) == site:
                del self._named[remote.name]
        for remote in sites:
            self.sites[remote.site], self._named[remote.name] = remote, remote.site

    def versions(self, name: str) -> Collection[KnownModel]:
        """Return all published versions of a model."""
        return self._versions.get(name, {}).values()

    def site_named(self, name: str) -> SiteId | None:
        """Return the id of this site or a member; None if none has the name."""
        return self.site if name == self.name else self._named.get(name)

    def label(self, digest: Digest) -> tuple[str, ...] | None:
        """Return the residency label of a blob; None if members may not fetch it here."""
        if (joined := self._labels.get(digest)) is None:
            return None
        return tuple(joined.split(",")) if joined else ()

    def set_label(self, label: BlobLabel) -> None:
        """Let members fetch a blob."""
        self._labels[label.manifest] = sys.intern(",".join(label.residency))
