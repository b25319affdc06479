"""What the gateway knows of its site and the cluster, kept up to date by the control process's changes."""

import sys
from bisect import bisect_left, insort
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar

from agent.foundation.ids import Digest, SiteId
from agent.foundation.letter_case import suggest_other_case
from agent.wire.catalog_documents import Policy
from agent.wire.gateway_control_messages import BlobLabel, KnownModel, LocalModel, RemoteSite, ViewChange

MAY_KNOW_MODEL: ContextVar[Callable[[str], bool]] = ContextVar("may_know_model", default=lambda _: True)
"""Whether an error may name a model to the sender of the current request. The gateway sets it from the token."""


class View:
    """The result of all changes so far. The time to apply a change depends only on the size of that change."""

    def __init__(self, first: ViewChange) -> None:
        """Start with what ``first`` adds."""
        self.local: dict[bytes, LocalModel] = {}
        self.known: dict[bytes, KnownModel] = {}
        self.stand_ins: dict[str, bytes] = {}
        """The keys of the local models with ``is_stand_in``, by name."""
        self.previous_keys: dict[bytes, bytes] = {}
        """``previous_key`` of the local models that have one, by their own keys."""
        self._load_times_us: dict[bytes, dict[bytes, int]] = {}
        """The local adapters that are not in their engine's memory, by their base's key and their own."""
        self.on_trial: dict[str, KnownModel] = {}
        """The versions with ``is_on_trial``, by name."""
        self.sites: dict[SiteId, RemoteSite] = {}
        self.moved: dict[SiteId, str] = {}
        """The jurisdictions of sites that have moved, whether they run or not."""
        self.revoked: set[SiteId] = set()
        self.policies: tuple[Policy, ...] = ()
        """Active policies, sorted by name."""
        self._versions: dict[str, tuple[KnownModel, ...]] = {}
        self._names: list[str] = []
        """Of all models, sorted."""
        self._named: dict[str, SiteId] = {}
        self._labels: defaultdict[int, dict[Digest, str]] = defaultdict(dict)
        """By the digest's last byte, as one large dict takes milliseconds to grow.

        The names are joined by commas: the garbage collector skips a dict that holds only bytes and strings.
        """
        self._readers: dict[Digest, tuple[SiteId, ...]] = {}
        """The readers of the blobs that are updates."""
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
        self.moved.update((site.site, site.jurisdiction) for site in change.moved)
        if change.policies or change.policies_gone:
            policies = {policy.name: policy for policy in (*self.policies, *change.policies)}
            names = sorted(policies.keys() - change.policies_gone)
            self.policies = tuple(policies[name] for name in names)
        self._apply_load_times(change)
        for key in change.local_gone:
            self.local.pop(key, None)
        self.local.update((model.key, model) for model in change.local)
        keys = (*self.stand_ins.values(), *(model.key for model in change.local))
        self.stand_ins = {model.name: model.key for model in map(self.local.get, keys) if model and model.is_stand_in}
        tried = map(self.local.get, (*self.previous_keys, *(model.key for model in change.local)))
        self.previous_keys = {model.key: model.previous_key for model in tried if model and model.previous_key}
        self._apply_known(change.known, change.known_gone)
        self._apply_sites(change.sites, change.sites_gone)
        for digest in change.blobs_gone:
            self._labels[digest[-1]].pop(digest, None)
            self._readers.pop(digest, None)
        for label in change.blobs:
            self.set_label(label)

    def _apply_load_times(self, change: ViewChange) -> None:
        for key in (*change.local_gone, *(model.key for model in change.local)):
            if (former := self.local.get(key)) is not None and former.load_us:
                del self._load_times_us[former.base_key][key]
                if not self._load_times_us[former.base_key]:
                    del self._load_times_us[former.base_key]
        for model in change.local:
            if model.load_us:
                self._load_times_us.setdefault(model.base_key, {})[model.key] = model.load_us

    def adapter_load_us(self, base: bytes) -> int:
        """Return the latest time to load an adapter of a version here; 0 if all are in memory."""
        return next(reversed(self._load_times_us.get(base, {}).values()), 0)

    def queue_key(self, key: bytes) -> bytes:
        """Return ``KnownModel.queue_key`` of a version."""
        return key if (model := self.known.get(key)) is None else model.queue_key

    def list_bases(self, name: str) -> set[str]:
        """Return the base models of an adapter's versions; none for other models."""
        return {model.base_name for model in self.versions(name) if model.base_name}

    def _apply_known(self, models: Iterable[KnownModel], gone: Iterable[bytes]) -> None:
        changed: defaultdict[str, dict[str, KnownModel | None]] = defaultdict(dict)
        for key in gone:
            if (model := self.known.pop(key, None)) is not None:
                changed[model.name][model.version] = None
        for model in models:
            self.known[model.key] = changed[model.name][model.version] = model
        for name, changes in changed.items():
            versions = {version.version: version for version in self.versions(name)} | changes
            found = tuple(filter(None, map(versions.get, sorted(versions))))
            if name not in self._versions:
                insort(self._names, name)
            self._versions[name] = found
            self.on_trial.pop(name, None)
            self.on_trial.update((name, model) for model in found if model.is_on_trial)
            if not found:
                del self._versions[name], self._names[bisect_left(self._names, name)]

    def _apply_sites(self, sites: Iterable[RemoteSite], gone: Iterable[SiteId]) -> None:
        for site in gone:
            remote = self.sites.pop(site, None)
            if remote is not None and self._named.get(remote.name) == site:
                del self._named[remote.name]
        for remote in sites:
            if (before := self.sites.get(remote.site)) is not None and self._named.get(before.name) == remote.site:
                del self._named[before.name]
            self.sites[remote.site], self._named[remote.name] = remote, remote.site

    def versions(self, name: str) -> tuple[KnownModel, ...]:
        """Return the published versions of a model, sorted."""
        return self._versions.get(name, ())

    def suggest_name(self, name: str) -> str:
        """Return advice for an unknown model's name that has a tag, or another letter case; otherwise nothing."""
        if (bare := name.removesuffix(":latest")) != name and bare in self._versions and MAY_KNOW_MODEL.get()(bare):
            return f"write {bare!r} without ':latest', which gives the deployed version"
        alike = (other for other in self._names if other.lower() == name.lower())
        return suggest_other_case(name, filter(MAY_KNOW_MODEL.get(), alike))

    def stand_in(self, name: str) -> KnownModel | None:
        """Return the version that can answer here for a model whose default version is not ready here."""
        model = self.local.get(self.stand_ins.get(name, b""))
        return self.known.get(model.key) if model and model.is_ready and not model.awaits_code else None

    def all_versions(self) -> Iterator[KnownModel]:
        """Yield the versions of all models, sorted; the view may change meanwhile."""
        for name in tuple(self._names):
            yield from self.versions(name)

    def upstream_models(self) -> list[KnownModel]:
        """Return the versions that stand for a model at an upstream server, sorted."""
        found = (model for model in self.known.values() if model.name_at_upstream)
        return sorted(found, key=lambda model: (model.name, model.version))

    def site_named(self, name: str) -> SiteId | None:
        """Return the id of this site or a member; None if none has the name."""
        return self.site if name == self.name else self._named.get(name)

    def label(self, digest: Digest) -> tuple[str, ...] | None:
        """Return the residency label of a blob; None if members may not fetch it here."""
        if (joined := self._labels[digest[-1]].get(digest)) is None:
            return None
        return tuple(joined.split(",")) if joined else ()

    def graph_of(self, digest: Digest) -> Digest | None:
        """Return the first file of a model whose second file is this blob."""
        return next((Digest(model.graph) for model in self.known.values() if model.weights == digest), None)

    def is_reader(self, digest: Digest, site: SiteId) -> bool:
        """Whether ``site`` may fetch a blob that its label allows there; only sites that aggregate get updates."""
        return site in self._readers.get(digest, (site,))

    def set_label(self, label: BlobLabel) -> None:
        """Let members fetch a blob."""
        self._labels[label.manifest[-1]][label.manifest] = sys.intern(",".join(label.residency))
        if label.readers is None:
            self._readers.pop(label.manifest, None)
        else:
            self._readers[label.manifest] = label.readers
