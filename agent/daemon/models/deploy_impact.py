"""Asks the sites which of their work a change of the catalog would stop, before an admin signs it."""

import asyncio
from collections.abc import Mapping, Sequence

from agent.config.holding_kinds import unknown_row
from agent.daemon.core.holdings import Change, Holdings
from agent.daemon.core.site_names import name_of
from agent.daemon.models.holdings import ASKED_MAX, ready_at
from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.identity.certificates import Identity
from agent.logic.site.site import Site
from agent.wire.answers.publishing import AffectedHolding, DeploymentPlan
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.documents.stream import Stream


class DeployImpact:
    """The impact of one set of documents; ``plans``: their rows of ``AdminPublishing.plan``."""

    def __init__(self, site: Site, bodies: Sequence[Body], plans: Sequence[DeploymentPlan]) -> None:
        self._site = site
        versions = [body for body in bodies if isinstance(body, ModelVersion)]
        deployments = [body for body in bodies if isinstance(body, Deployment)]
        self._versions = site.versions.all_versions()
        self._versions |= {(version.name, version.version): version for version in versions}
        self._before = {deployment.model: deployment for deployment in site.catalog.of_kind(Deployment)}
        self._after = self._before | {deployment.model: deployment for deployment in deployments}

        self._streams = {stream.name: stream.model for stream in site.catalog.of_kind(Stream) if stream.is_active}
        self._switched = _switched_streams(self._streams, bodies)
        self._needed = {*(self._streams | self._switched).values()}

        usable = {key for key, version in self._versions.items() if not version.is_retired}
        trained = _trained_models(site, usable)  # a job's model is served without a deployment too
        withdrawn = {deployment.model for deployment in deployments if not deployment.is_active}
        still_served = withdrawn & trained
        self._losing = {plan.model: {*plan.losing} for plan in plans if plan.model not in still_served}

        retired = [version for version in versions if version.is_retired]
        deployed = site.versions.deployed()
        self._outdated = {version.name for version in retired if deployed.get(version.name) != version.version}
        """Models of which an older version is retired. A site may answer with that while it fetches the newer one."""
        lost = (withdrawn - trained) | _lost_by_retirement(retired, usable) | self._replaced_versions()
        needed_names = {model.partition(":")[0] for model in self._needed}
        self._lost_everywhere = lost & (self._needed | needed_names)

    def _replaced_versions(self) -> set[str]:
        """Return, as NAME:VERSION, what is deployed now and gives way to another version."""
        replaced = [old for model, old in self._before.items() if old.version != self._after[model].version]
        return {f"{old.model}:{old.version}" for old in replaced if old.is_active}

    def changes(self) -> dict[SiteId, Change]:
        """Return the change at each site that would lack a model. A usual new version affects none."""
        site = self._site
        changes = {}
        for identity in (site.identity, *filter(None, map(site.identities.get, site.swim.members()))):
            lost = {model for model, names in self._losing.items() if identity.claims.name in names}
            lost |= self._lost_everywhere | {
                model
                for stream, model in self._switched.items()
                if model
                and self._serves(identity, self._streams[stream], self._before)
                and not self._serves(identity, model, self._after)
            }
            lost |= {model for model in self._outdated if self._has_only_retired(identity.site, model)}
            if lost:
                changes[identity.site] = Change("deploy", tuple(sorted(lost)), self._switched)
        return changes

    def _has_only_retired(self, site: SiteId, model: str) -> bool:
        ready = ready_at(self._site, site, (version for version in self._versions.values() if version.name == model))
        return bool(ready) and all(version.is_retired for version in ready)

    def _serves(self, identity: Identity, model: str, deployments: Mapping[str, Deployment]) -> bool:
        name, _, number = model.partition(":")
        versions = [found for key, found in self._versions.items() if key[0] == name and number in ("", key[1])]
        if ready_at(self._site, identity.site, versions):
            return True
        # A site takes a model that follows demand as soon as one of its streams names it.
        if (deployment := deployments.get(name)) is None or (deployment.replicas and not deployment.replicas_max):
            return False
        place = place_of(identity.claims)
        groups = self._site.trust.groups
        deployed = (version for version in versions if version.version == deployment.version)
        return any(selects(deployment, version.residency, place, groups) for version in deployed)

    async def rows(self, holdings: Holdings) -> list[AffectedHolding]:
        """Return the rows of ``Holdings.of``, each with the name of its ``site``."""
        changes = [*self.changes().items()]
        answers = await asyncio.gather(*(holdings.of(site, change) for site, change in changes[:ASKED_MAX]))
        answers += [[unknown_row("deploy", f"only {ASKED_MAX} sites are asked")]] * len(changes[ASKED_MAX:])
        rows = []
        for (site, change), told in zip(changes, answers, strict=True):
            # Where a stream may be hit, doubt is reason enough to stop.
            may_hit_stream = any(map(change.affects, self._needed))
            for holding in map(AffectedHolding.read, told):
                holding.site = name_of(self._site, site)
                if may_hit_stream and holding.action == "unknown":
                    holding.action = "refuse"
                rows.append(holding)
        return rows


def _switched_streams(running: Mapping[str, str], bodies: Sequence[Body]) -> dict[str, str]:
    """Return the new model of each running stream that gets another one; empty for a stream that stops."""
    streams = [body for body in bodies if isinstance(body, Stream)]
    wanted = {stream.name: stream.model if stream.is_active else "" for stream in streams}
    return {name: model for name, model in wanted.items() if running.get(name, model) != model}


def _trained_models(site: Site, usable: set[tuple[str, str]]) -> set[str]:
    """Return the models of which a job has published a usable version."""
    return {version.name for version, _ in site.versions.published() if (version.name, version.version) in usable}


def _lost_by_retirement(retired: Sequence[ModelVersion], usable: set[tuple[str, str]]) -> set[str]:
    """Return the retired versions as NAME:VERSION, and the names of the models that have no other."""
    without_version = {version.name for version in retired} - {name for name, _ in usable}
    return without_version | {f"{version.name}:{version.version}" for version in retired}
