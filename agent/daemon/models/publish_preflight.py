"""Checks before a model is published."""

import asyncio
import base64
import binascii
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import cast

from aiohttp import web

from agent.daemon.api.interim_responses import keeping_client_waiting
from agent.daemon.api.json_bodies import answer, read_digest, read_object
from agent.daemon.api.logins import LOGIN, Login, this_site
from agent.daemon.api.roles import LoginRoute
from agent.daemon.core.holdings import Holdings
from agent.daemon.models.model_test_load import UNCHECKED
from agent.daemon.models.unfit_sites import name_sites_with_small_files, unfit_sites, why_unfit
from agent.daemon.models.workers import Workers
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.mesh.client import MeshClient
from agent.foundation.errors import Busy, NotFound, Refused, Unreachable, UsageError
from agent.foundation.valid_name_patterns import MODEL
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX
from agent.logic.catalog.deployment_impact import Holder, list_label_conflicts, lose, warn_of_shared_files
from agent.logic.catalog.deployment_site_matching import lacking_packages, place_of, selects
from agent.logic.routing.policy_residency_labels import PolicyLabel, forwarded_label
from agent.logic.site.models.trained_versions import newest
from agent.logic.site.site import Site
from agent.wire.answers.publishing import (
    AffectedHolding,
    ChangePlans,
    DeploymentPlan,
    ModelTestLoadResult,
    PresentDeployment,
    RefusalReason,
)
from agent.wire.catalog_documents import Body, Deployment, Key, ModelVersion
from agent.wire.documents.kinds import BODIES
from agent.wire.engines import LLAMA_SERVER
from agent.wire.gateway_control_messages import model_key
from agent.wire.limits import (
    GOLDEN_CHARS_MAX,
    MODEL_FILES_MAX,
    OLDER_BLOB_BYTES_MAX,
    OLDER_MODEL_FILES_MAX,
    UPSTREAM_CHARS_MAX,
)
from agent.wire.mesh_calls import Declined, ModelReasonRequest

BODIES_MAX = 64
"""Most documents in one change of the catalog."""

REASON_TIMEOUT_S = 5.0
TRIALS_WAITING_MAX = 8
"""Trials run one at a time; each waiting one holds a connection."""


Versions = Mapping[str, Mapping[str, ModelVersion]]
"""By model and version."""


class AdminPublishing:
    """Shows an admin where a new model will be served, and whether this site can run it."""

    def __init__(self, site: Site, blobs: BlobStore, mesh: MeshClient, workers: Workers, holdings: Holdings) -> None:
        self._holdings = holdings
        self._site, self._blobs, self._mesh, self._workers = site, blobs, mesh, workers
        self._one_at_a_time = asyncio.Lock()
        self._waiting = 0

    # --- where it is served ----------------------------------------------------------------------
    def placed(self, model: str) -> PresentDeployment:
        """How the model is deployed now."""
        present = self._present(model, self._read_versions())
        deployment, version = present or (None, None)
        return PresentDeployment(
            has_llama_server=LLAMA_SERVER.name in self._site.versions.abilities.engines,
            deployment=None if deployment is None else base64.b64encode(BODIES.pack(deployment)).decode(),
            golden="" if version is None else version.golden,
            residency=[] if version is None else list(version.residency),
        )

    def plan(self, bodies: Sequence[Body]) -> list[DeploymentPlan]:
        """What each deployment among ``bodies`` would change if it were signed."""
        published = self._read_versions()
        given = {(b.name, b.version): b for b in bodies if isinstance(b, ModelVersion)}
        rows = []
        for body in (*bodies, *self._named_by_others(bodies, published)):
            if not isinstance(body, Deployment):
                continue
            version = given.get((body.model, body.version)) or published.get(body.model, {}).get(body.version)
            if version is None:
                continue
            present = self._present(body.model, published)
            before = None
            if present is not None and present[0].is_active and present[1] is not None:
                before = present[0], present[1]
            holders = self._holders(body.model, "" if before is None else before[0].version, published)
            groups = self._site.identities.groups
            expected = [
                holder.place.name
                for holder in holders
                if holder.is_alive and selects(body, version.residency, holder.place, groups)
            ]
            losing = lose(before, (body, version), holders, groups)
            if version.base:
                expected = [*self._name_sites_with_base(version.base, published).intersection(expected)]
            if before is not None and before[1].base:  # its deployment selects sites that never had it
                losing = sorted(self._name_sites_with_base(before[1].base, published).intersection(losing))
            plan = DeploymentPlan(model=body.model, expected=sorted(expected), losing=losing)
            if conflicts := list_label_conflicts(body, version, holders, groups):
                plan.conflicts = conflicts
            if why_unfit(version.kind):
                lacking = {site.name for site in unfit_sites(self._site, version.kind)}
                plan.expected = sorted({*expected} - lacking)
                plan.lacking = sorted({*expected} & lacking)
            if version.bytes > OLDER_BLOB_BYTES_MAX or len(version.files) > OLDER_MODEL_FILES_MAX:
                plan.older = sorted({*plan.expected} & name_sites_with_small_files(self._site))
            rows.append(plan)
        return rows

    def warnings(self, bodies: Sequence[Body]) -> list[str]:
        """Name the versions that share a file with one among ``bodies`` under another residency label."""
        given = {(body.name, body.version): body for body in bodies if isinstance(body, ModelVersion)}
        versions, groups = (self._site.versions.all_versions() | given).values(), self._site.identities.groups
        return warn_of_shared_files(given.values(), versions, groups)

    async def affected_holdings(self, bodies: Sequence[Body], plans: Sequence[DeploymentPlan]) -> list[AffectedHolding]:
        """The work at sites that would lack its model; see ``DeployImpact``."""
        from agent.daemon.models.adapter_impact import list_affected_adapters  # noqa: PLC0415 - loaded on first use
        from agent.daemon.models.deploy_impact import DeployImpact  # noqa: PLC0415 - the same

        rows = await DeployImpact(self._site, bodies, plans).rows(self._holdings)
        return rows + list_affected_adapters(self._site, bodies, plans)

    def _read_versions(self) -> Versions:
        """This takes as long as the catalog is large, so it is done once for all of a request's deployments."""
        found: dict[str, dict[str, ModelVersion]] = {}
        for (name, number), version in self._site.versions.all_versions().items():
            found.setdefault(name, {})[number] = version
        return found

    def _named_by_others(self, bodies: Sequence[Body], versions: Versions) -> list[Deployment]:
        """Current deployments that are not in ``bodies`` but name a model version that is."""
        given = {body.model for body in bodies if isinstance(body, Deployment)}
        found = []
        for body in bodies:
            if isinstance(body, ModelVersion) and body.name not in given:
                present = self._present(body.name, versions)
                if present and present[0].is_active and present[0].version == body.version:
                    found.append(present[0])
        return found

    def _present(self, model: str, versions: Versions) -> tuple[Deployment, ModelVersion | None] | None:
        """The current deployment: an admin's, else that of the newest job that published the model."""
        entry = self._site.catalog.get(Key("deployment", model))
        if entry is not None and isinstance(entry.body, Deployment):
            body = entry.body
            return body, versions.get(model, {}).get(body.version)
        for version, sites in newest(self._site.versions.published()):
            if version.name == model:
                return Deployment(model, version.version, sites), version
        return None

    def _name_sites_with_base(self, base: str, versions: Versions) -> set[str]:
        """Return the sites that serve an adapter's base model in any version, or are certain to get it."""
        name = base.partition(":")[0]
        deployment, version = self._present(name, versions) or (None, None)
        if deployment is None or version is None or not deployment.is_active:
            return set()
        holders, groups = self._holders(name, version.version, versions), self._site.identities.groups
        names = {holder.place.name for holder in holders if holder.serves}
        if not (deployment.replicas or deployment.asks_for_hardware):
            places = (holder.place for holder in holders if not holder.refuses)
            names |= {place.name for place in places if selects(deployment, version.residency, place, groups)}
        bound = versions.get(name, {}).get(base.partition(":")[2], version)
        return names - {site.name for site in unfit_sites(self._site, bound.kind)} if bound.kind.engine else set()

    def _holders(self, model: str, version: str, versions: Versions) -> list[Holder]:
        """Every site and whether it serves the model; ``version`` is the one deployed now."""
        site = self._site
        keys = {model_key(model, number) for number in versions.get(model, ())}
        key = model_key(model, version)
        items = site.site_models.items
        found = [
            Holder(
                site.me,
                place_of(site.identity.claims),
                site.swim.record.capacity,
                True,
                any(known in items and items[known].stage == "ready" for known in keys),
                (key in items and items[key].stage == "refused")
                or site.site_blobs.overrides.is_unloaded(model, version),
                site.site_blobs.index.is_spared(site.swim.record),
            )
        ]
        for member in site.swim.members().values():
            identity, serving = site.identities.get(member.site), member.record.serving
            if identity is not None and member.state != "left":
                serves = any(served.key in keys and not served.is_refused for served in serving)
                refuses = any(served.key == key and served.is_refused for served in serving)
                found.append(
                    Holder(
                        member.site,
                        place_of(identity.claims),
                        member.record.capacity,
                        member.state == "alive",
                        serves,
                        refuses,
                        site.site_blobs.index.is_spared(member.record),
                    )
                )
        return found

    async def reason(self, site: str, model: str) -> str:
        """Ask another site why it does not serve a model that it should serve.

        Raises:
            NotFound: no such site is known.
            Unreachable: it does not answer.
        """
        name, _, version = model.partition(":")
        for member in self._site.swim.members().values():
            identity = self._site.identities.get(member.site)
            if identity is not None and identity.claims.name == site:
                _, reply = await self._mesh.call(
                    member.site, member.record.endpoint, ModelReasonRequest(model_key(name, version)), REASON_TIMEOUT_S
                )
                if isinstance(reply, Declined):
                    return reply.reason
                raise Unreachable(f"{site} does not say why")
        raise NotFound(f"no site {site!r} is known")

    # --- whether it can be served ----------------------------------------------------------------
    async def check(self, version: ModelVersion) -> ModelTestLoadResult:
        """Load a model whose files are here and try it, beside what is served.

        Raises:
            UsageError: no site of this release will serve it; says what is wrong with it.
            NotFound: a blob is not here.
            Busy: it cannot be tried here; says why.
        """
        if missing := lacking_packages(version, self._site.versions.abilities):
            mend = f"or push it at a site that has them; {UNCHECKED}"
            raise Busy(f"the model cannot be tried at {this_site()}", why=missing, mend=mend)
        if self._waiting >= TRIALS_WAITING_MAX:
            raise Busy("too many models wait to be tried", why=f"the limit is {TRIALS_WAITING_MAX}")
        if version.smoke_test_file is not None and not self._blobs.is_held(version.smoke_test_file):
            version = replace(version, golden="")  # it is inherited, and the sites that serve the model have it
        self._waiting += 1
        try:
            async with self._one_at_a_time:
                if version.kind.needs_approval:
                    await self._check_code(version)
                loaded = await self._workers.try_model(version)
        finally:
            self._waiting -= 1
        return ModelTestLoadResult(
            providers=list(loaded.providers),
            service_us=loaded.service_us,
            may_fuse=loaded.may_fuse,
            metadata=loaded.metadata,
        )

    async def _check_code(self, version: ModelVersion) -> None:
        """Raise ``Busy`` if this site runs no code, or lacks what this code needs."""
        path = await self._blobs.verified_path(version.manifest)
        permission = self._site.code_permission
        what = f"the model cannot be tried at {this_site()}"
        if why := permission.why_no_models(version.kind):
            raise Busy(what, why=why, mend=UNCHECKED)
        if fault := permission.fault_of(await asyncio.to_thread(path.read_bytes)):
            mend = f"install what is missing into the agent's environment and restart the agent; {UNCHECKED}"
            raise Busy(what, why=fault, mend=mend)

    async def _why_not_tried_for(self, login: Login, version: ModelVersion) -> str:
        """A trial runs the model's code. The operator consents to that by pushing, but a login cannot."""
        if not login.has_model(version.name):
            raise Refused(
                f"{login.title} may not publish {version.name}", why=f"its models are {', '.join(login.models)}"
            )
        if not version.kind.needs_approval:
            return ""
        permission = self._site.code_permission
        path = await self._blobs.verified_path(version.manifest)
        if self._blobs.size(version.manifest) > BUNDLE_BYTES_MAX:
            raise UsageError("the model's code is too large", why=f"the limit is {BUNDLE_BYTES_MAX:,} bytes")
        permission.read(version.manifest, await asyncio.to_thread(path.read_bytes))
        is_allowed = permission.is_approved(version) or (
            login.is_admin and not permission.model_lacks_approval(version)
        )
        return "" if is_allowed else f"its code is not approved at {self._site.identity.claims.name}"

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def placed(request: web.Request) -> web.Response:
            present = self.placed(request.query.get("model", ""))
            label, within = (tuple(request.query.get(key, "").split()) for key in ("label", "within"))
            if label and within:
                with suppress(Refused):  # they have nothing in common
                    groups = self._site.identities.groups
                    present.common_residency = [*forwarded_label(label, [PolicyLabel("", within)], groups)]
            return answer(present)

        async def plan(request: web.Request) -> web.Response:
            given = (await read_object(request)).get("bodies")
            if not isinstance(given, list) or len(given) > BODIES_MAX:
                raise UsageError(f"bodies: expected a list of at most {BODIES_MAX}")
            try:
                bodies = [cast("Body", BODIES.unpack(base64.b64decode(text, validate=True))) for text in given]
            except (binascii.Error, TypeError, ValueError):
                raise UsageError("bodies: expected base64 text") from None
            plans = self.plan(bodies)
            holdings = await self.affected_holdings(bodies, plans)
            return answer(ChangePlans(plans=plans, holdings=holdings, warnings=self.warnings(bodies)))

        async def reason(request: web.Request) -> web.Response:
            site, model = request.query.get("site", ""), request.query.get("model", "")
            return answer(RefusalReason(reason=await self.reason(site, model)))

        async def check(request: web.Request) -> web.Response:
            version = _read_version(await read_object(request))
            if (login := LOGIN.get()) and (reason := await self._why_not_tried_for(login, version)):
                return answer(ModelTestLoadResult(not_tried=reason))
            async with keeping_client_waiting(request):
                return answer(await self.check(version))

        return [
            LoginRoute("publisher", web.get("/1/publishing", placed)),
            LoginRoute("publisher", web.post("/1/publishing/plan", plan), is_change=False),
            LoginRoute("publisher", web.get("/1/publishing/reason", reason)),
            LoginRoute("publisher", web.post("/1/publishing/check", check), is_change=False),
        ]


def _read_version(body: Mapping[str, object]) -> ModelVersion:
    """Read the version that ``/1/publishing/check`` is to try."""
    name, version, golden = body.get("name"), body.get("version"), body.get("golden", "")
    for text in (name, version):
        if not isinstance(text, str) or not MODEL.fullmatch(text):
            raise UsageError(f"{text!r:.80} is not a name")
    if not isinstance(golden, str) or len(golden) > GOLDEN_CHARS_MAX:
        raise UsageError("golden: expected a shorter text")
    places = body.get("residency", [])
    if not isinstance(places, list) or not all(isinstance(place, str) for place in places):
        raise UsageError("residency: expected a list of jurisdictions")
    weights, upstream = body.get("weights"), body.get("upstream", "")
    if not isinstance(upstream, str) or len(upstream) > UPSTREAM_CHARS_MAX:
        raise UsageError("upstream: expected a shorter text")
    more = body.get("more_files", [])
    if not isinstance(more, list) or len(more) > MODEL_FILES_MAX - 2:
        raise UsageError("more_files: expected a shorter list")
    return ModelVersion(
        str(name),
        str(version),
        read_digest(body.get("digest")),
        0,
        "onnx",
        tuple(places),
        golden=golden,
        weights=read_digest(weights) if weights else b"",
        is_code=body.get("is_code") is True,
        is_language=body.get("is_language") is True,
        upstream=upstream,
        more_files=tuple(map(read_digest, more)),
    )
