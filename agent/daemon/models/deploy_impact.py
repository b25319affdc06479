"""Asks the sites which of their work a change of the catalog would stop, before an admin signs it."""

import asyncio
from collections.abc import Mapping, Sequence

from agent.config.holding_kinds import unknown_row
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.holdings import Change, Holdings
from agent.daemon.core.site_names import name_of
from agent.daemon.models.holdings import ASKED_MAX, ready_at
from agent.foundation.ids import SiteId
from agent.logic.catalog.deployment_site_matching import place_of, selects
from agent.logic.identity.certificates import Identity
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Body, Deployment, ModelVersion
from agent.wire.documents.stream import Stream


class DeployImpact:
    """The impact of one set of documents; ``plans``: their rows of ``AdminPublishing.plan``."""

    def __init__(self, site: Site, bodies: Sequence[Body], plans: Sequence[Json]) -> None:
        self._site = site
        self._versions = site.versions.all_versions()
        self._versions |= {(body.name, body.version): body for body in bodies if isinstance(body, ModelVersion)}
        self._before = {deployment.model: deployment for deployment in site.catalog.of_kind(Deployment)}
        self._after = self._before | {body.model: body for body in bodies if isinstance(body, Deployment)}
        self._streams = {stream.name: stream.model for stream in site.catalog.of_kind(Stream) if stream.is_active}
        wanted = {body.name: body.model if body.is_active else "" for body in bodies if isinstance(body, Stream)}
        self._switched = {name: model for name, model in wanted.items() if self._streams.get(name, model) != model}
        self._needed = {*(self._streams | self._switched).values()}
        usable = {key for key, version in self._versions.items() if not version.is_retired}
        # A job's model is served without a deployment too.
        trained = {
            version.name for version, _ in site.versions.published() if (version.name, version.version) in usable
        }
        withdrawn = {body.model for body in bodies if isinstance(body, Deployment) and not body.is_active}
        self._losing = {plan["model"]: {*plan["losing"]} for plan in plans if plan["model"] not in withdrawn & trained}
        retired = [body for body in bodies if isinstance(body, ModelVersion) and body.is_retired]
        deployed = site.versions.deployed()
        self._outdated = {version.name for version in retired if deployed.get(version.name) != version.version}
        """Models of which an older version is retired. A site may answer with that while it fetches the newer one."""
        replaced = [old for model, old in self._before.items() if old.version != self._after[model].version]
        self._lost_everywhere = {
            *(withdrawn - trained),
            *({version.name for version in retired} - {name for name, _ in usable}),
            *(f"{version.name}:{version.version}" for version in retired),
            *(f"{old.model}:{old.version}" for old in replaced if old.is_active),
        } & {*self._needed, *(model.partition(":")[0] for model in self._needed)}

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

    async def rows(self, holdings: Holdings) -> list[Json]:
        """Return the rows of ``Holdings.of``, each with the name of its ``site``."""
        changes = [*self.changes().items()]
        answers = await asyncio.gather(*(holdings.of(site, change) for site, change in changes[:ASKED_MAX]))
        answers += [[unknown_row("deploy", f"only {ASKED_MAX} sites are asked")]] * len(changes[ASKED_MAX:])
        rows = []
        for (site, change), told in zip(changes, answers, strict=True):
            # Where a stream may be hit, doubt is reason enough to stop.
            if_unknown = {"action": "refuse"} if any(map(change.affects, self._needed)) else {}
            name = name_of(self._site, site)
            rows += [row | {"site": name} | (if_unknown if row["action"] == "unknown" else {}) for row in told]
        return rows
