"""Shows, loads and unloads this site's models and explains their routing, for the operator and for applications."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial

from aiohttp import web

from agent.daemon.api.data_provenance import open_to_members
from agent.daemon.api.json_bodies import answer, read_object
from agent.daemon.api.roles import PageRoute
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.findings import Audience, Finding, problem_if
from agent.daemon.core.reachability import obstacles
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.models.failing_models import list_unapproved_code, why_failing
from agent.daemon.models.serving_supervisor import GatewayProcess
from agent.daemon.models.unfit_sites import passed_over, why_unfit
from agent.drivers.system.clock import monotonic_s
from agent.foundation.errors import Busy, NotFound, UsageError
from agent.foundation.letter_case import suggest_other_case
from agent.foundation.valid_name_patterns import JURISDICTION, MODEL
from agent.logic.routing.view import View
from agent.logic.serving.fair_queue import is_application_name
from agent.logic.serving.token_authentication import LOCAL
from agent.logic.site.entries_in_force import list_entries
from agent.logic.site.gateway_view import known_models, view_of
from agent.logic.site.model_load_overrides import ALL
from agent.logic.site.models.awaited_code import WAITS_FOR_CODE
from agent.logic.site.models.devices import device_name
from agent.logic.site.models.handovers import HANDED_OVER
from agent.logic.site.models.lifecycle import ModelState
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import ModelOverridden, ModelReleased
from agent.wire.answers.health import Done
from agent.wire.answers.models import ListedVersion, LocalModel, ModelAtSite, ModelList, VersionState
from agent.wire.answers.routing import RouteExplanation
from agent.wire.catalog_documents import ModelVersion
from agent.wire.gateway_control_messages import model_key

LOAD_WAIT_S = 50.0
"""Clients of the protocol give up after 60 s; a repeated request waits for the same load."""
LOADS_MAX = 64
"""Load requests that may wait at once; each holds a task and a connection."""
OPERATOR = "the operator"
"""Named as the one who loads or unloads a model over the admin socket."""
NOT_IN_MEMORY = "not in memory now; a request waits until it is loaded again"


class AdminModels:
    """The models of one site."""

    def __init__(self, driver: Driver, effect_runner: EffectRunner, inference: GatewayProcess) -> None:
        self._driver, self._effect_runner, self._inference = driver, effect_runner, inference
        self._waiting = 0
        inference.control = self.control

    # --- reading ---------------------------------------------------------------------------------
    def status(self) -> list[LocalModel]:
        """``models`` in ``AdminStatus.status``: the models to serve here, and unloaded ones."""
        self._inference.view.hurry()
        site, without_copy = self._driver.site, self._inference.workers.placer.without_copy()
        rows = [
            LocalModel(
                name=item.version.name,
                version=item.version.version,
                state=self._state(item),
                reason=self._reason(item) or (NOT_IN_MEMORY if key in without_copy else ""),
                digest=item.version.manifest.hex(),
                providers=list(item.providers),
                device=_device(item),
                fallback=_fallback(item),
            )
            for key, item in site.site_models.items.items()
        ]
        overrides = site.site_blobs.overrides
        return rows + [
            LocalModel(
                name=version.name,
                version=version.version,
                state="unloaded",
                reason=self._decided(version),
                digest=version.manifest.hex(),
                providers=[],
                device="",
                fallback="",
            )
            for version in site.versions.planned()
            if overrides.is_unloaded(version.name, version.version)
        ]

    def models(self, name: str = "") -> list[ListedVersion]:
        """Every model version of the catalog; with ``name``, only those of this model."""
        self._inference.view.hurry()
        site = self._driver.site
        default = {known.key: known.is_default for known in known_models(site)}
        every = sorted(entry for entry in site.versions.all_versions().items() if name in ("", entry[0][0]))
        others = self._other_holders({model_key(*known): version for known, version in every})
        return [
            self._describe(version, others[model_key(*known)], is_default=default.get(model_key(*known), False))
            for known, version in every
        ]

    def _describe(self, version: ModelVersion, others: list[ModelAtSite], *, is_default: bool) -> ListedVersion:
        row = ListedVersion(
            name=version.name,
            version=version.version,
            digest=version.manifest.hex(),
            weights=version.weights.hex(),
            more_files=[file.hex() for file in version.more_files],
            bytes=version.bytes,
            residency=list(version.residency),
            source=version.source,
            deployed=is_default,
            is_retired=version.is_retired,
            is_code=version.is_code,
            kind=version.kind.name,
            published_ms=version.published_ms,
            follows_demand=version.name in self._driver.site.placement.loadable,
            sites=self._places(version, others),
        )
        if version.kind.engine:
            row.engine, row.engine_options = version.kind.engine, list(version.engine_options)
        if version.base:
            row.base = version.base
        if not row.more_files:
            del row.more_files
        if not row.follows_demand:
            del row.follows_demand
        return row

    def explain(self, model: str, residency: Sequence[str], application: str) -> RouteExplanation:
        """Where a request for ``model`` would go now, and why.

        Args:
            model: ``name`` or ``name:version``.
            residency: jurisdictions in which it may be answered; empty = anywhere.
            application: who asks, by the name of its token.

        Raises:
            NotFound: the catalog has no such model.
        """
        from agent.logic.routing.explain import explain  # noqa: PLC0415 - loaded on first use

        name, _, version = model.partition(":")
        traffic = self._inference.traffic
        found = explain(
            View(view_of(self._driver.site)),
            name,
            version=version or None,
            residency=residency,
            is_worker_up=self._inference.workers.shared.is_any_up,
            local_wait_ms=traffic.wait_us / 1000 if traffic is not None else 0.0,
            peers=traffic.peers if traffic is not None else (),
            pairs=traffic.pairs if traffic is not None else (),
            own_queues=traffic.own_queues if traffic is not None else (),
            loads=traffic.loads if traffic is not None else (),
            own_waits=traffic.own_waits if traffic is not None else (),
            texts=traffic.texts if traffic is not None else (),
            failing=traffic.failing if traffic is not None else (),
            application=application,
            entry=list_entries(self._driver.site).get(application),
        )
        return found.as_dict()

    def _places(self, version: ModelVersion, others: list[ModelAtSite]) -> list[ModelAtSite]:
        lacking, reason = passed_over(self._driver.site, version), why_unfit(version.kind)
        found = [place for place in (*self._own_place(version), *others) if place.name not in lacking]
        found += [_place(name, "refused", reason) for name in lacking]
        return sorted(found, key=lambda place: place.name)

    def _own_place(self, version: ModelVersion) -> list[ModelAtSite]:
        site, key = self._driver.site, model_key(version.name, version.version)
        own = site.identity.claims.name
        if (item := site.site_models.items.get(key)) is not None:
            place = _place(own, self._state(item), self._reason(item), item.service_us, _device(item), _fallback(item))
            return [_with_context(place, item.context_tokens if item.stage == "ready" else 0)]
        if site.site_blobs.overrides.is_unloaded(version.name, version.version):
            return [_place(own, "unloaded", self._decided(version))]
        if key in site.versions.baseless and version.name not in site.placement.loadable:
            return [_place(own, "refused", site.versions.bases.why_elsewhere(version))]
        return []

    def _state(self, item: ModelState) -> str:
        site = self._driver.site
        state, key = shown(item, site), model_key(item.version.name, item.version.version)
        if state == "ready" and key in site.versions.candidates:
            return "candidate"
        return "failing" if state == "ready" and item.is_failing else state

    def _other_holders(self, versions: Mapping[bytes, ModelVersion]) -> dict[bytes, list[ModelAtSite]]:
        """The members that serve or refuse each of these versions."""
        site, found = self._driver.site, {key: list[ModelAtSite]() for key in versions}
        members = [
            (member, served)
            for member in site.swim.members().values()
            if member.state != "left" and (served := [entry for entry in member.serving if entry.key in found])
        ]
        closed = obstacles(site, self._inference.traffic, monotonic_s(), (peer for peer, _ in members))
        for member, served in members:
            if (identity := site.identities.get(member.site)) is None:
                continue
            failing = member.failing
            for entry in served:
                name, state, reason = identity.claims.name, "ready", ""
                if member.state != "alive":
                    state, reason = "waiting", f"the site is {member.state}"
                elif entry.is_refused:
                    state, reason = "refused", f"atoll status at {name} says why"
                    if versions[entry.key].kind.needs_approval:
                        reason = f"its code needs that site's approval, or cannot run there; {reason}, and what to do"
                elif why := closed.get(member.site):
                    reason = f"cannot be called from here: {why}"
                elif why := why_failing(self._inference.traffic, member.site, entry.key):
                    state = "failing"
                    reason = why
                elif entry.key in failing:
                    state = "failing"
                    reason = f"atoll status at {name} says why"
                place = _place(name, state, reason, entry.service_us, device_name(entry.device))
                found[entry.key].append(_with_context(place, entry.context_tokens))
        return found

    def _reason(self, item: ModelState) -> str:
        reason = item.reason or self._decided(item.version)
        if item.stage == "loading":
            reason = self._driver.site.versions.bases.why_waiting(item.version) or reason
        key = model_key(item.version.name, item.version.version)
        if (former := self._driver.site.versions.awaited_code.find_replaced(key)) is not None:
            reason = f"{WAITS_FOR_CODE}; version {former.version} responds until then"
        if not reason and item.version.name in self._driver.site.versions.handovers.kept:
            reason = HANDED_OVER
        if item.is_failing and not item.reason:
            reason = why_failing(self._inference.traffic, self._driver.site.me, key)
        is_broken = item.stage == "refused" and not (item.unable or item.is_forbidden)
        if is_broken and not item.version.kind.is_attached:
            reason += f"; atoll model remove {_named(item)} takes it out of the catalog"
        return reason

    def troubles(self) -> dict[str, str]:
        """Why models are not served that should be, by ``name:version``."""
        return list_unapproved_code(self._driver.site) | {
            _named(item): self._reason(item)
            for item in self._driver.site.site_models.items.values()
            if item.is_stuck or item.is_damaged or (item.stage == "refused" and not (item.unable or item.is_forbidden))
        }

    def check(self) -> Finding:
        """Whether this site can serve all its models. Each model has an alert of its own: ``refused_models``."""
        items = self._driver.site.site_models.items.values()
        troubles = [f"{name}: {reason}" for name, reason in self.troubles().items()]
        waiting = [f"; {_named(item)} is not: {self._reason(item)}" for item in items if item.stage == "refused"]
        evidence = "; ".join(troubles) or "".join([f"{len(items)} are to be served here", *waiting])
        remedy = "each reason says what helps; atoll model list"
        return Finding("models", problem_if(troubles), evidence, remedy, readers=Audience.DOCTOR)

    def _decided(self, version: ModelVersion) -> str:
        decided = self._driver.site.site_blobs.overrides.get(version.name, version.version)
        return "" if decided is None else str(decided)

    # --- changing --------------------------------------------------------------------------------
    def release(self, model: str) -> VersionState:
        """Try a model version again that this site refused or quarantined; its crashes are forgotten.

        Args:
            model: ``name:version``.

        Returns:
            The state that it had before.

        Raises:
            NotFound: this site is not to serve such a model.
        """
        name, _, version = model.partition(":")
        key = model_key(name, version)
        item = self._driver.site.site_models.items.get(key)
        if item is None:
            names = (served.version.name for served in self._driver.site.site_models.items.values())
            raise NotFound(
                f"this site is not to serve {model!r}",
                mend=suggest_other_case(name, names) or "name a model and its version as atoll model list shows them",
            )
        before = VersionState(name=name, version=version, state=self._state(item), reason=item.reason)
        self._driver.feed(ModelReleased(key))
        return before

    async def control(self, model: str, who: str, *, is_load: bool) -> None:
        """Load or unload ``name`` or ``name:version`` here, durably and whatever the catalog says.

        ``who`` asked for it, for display only. A load fails as ``_load`` says.
        """
        name, _, version = model.partition(":")
        if is_load:
            await self._load(name, version or ALL, who)
        else:
            self._driver.site.site_blobs.check_unloadable(name, version or ALL)
            await self._decide(name, version or ALL, who, is_served=False)
        await self._inference.view.flush()

    async def _load(self, name: str, version: str, who: str) -> None:
        """Serve a model here from now on; returns when it is ready.

        Raises:
            NotFound: the catalog does not have it.
            Refused: its residency does not allow this site.
            UsageError: it cannot be loaded.
            Busy: its file cannot be fetched now, it is not ready in time, or too many loads wait.
        """
        site_models = self._driver.site.site_models
        targets = self._driver.site.site_blobs.check_loadable(name, version)
        if self._waiting >= LOADS_MAX:
            raise Busy("too many requests wait for a model to load", why=f"the limit is {LOADS_MAX}")
        failures = {key: item.failures for key, item in site_models.items.items()}
        changed = asyncio.Event()
        unwatch = self._effect_runner.watch_models(changed.set)
        self._waiting += 1
        try:
            async with asyncio.timeout(LOAD_WAIT_S):
                await self._decide(name, version, who, is_served=True)
                while not self._are_ready(targets, failures):
                    changed.clear()
                    await changed.wait()
        except TimeoutError:
            raise Busy(
                f"model {name!r} is not ready after {LOAD_WAIT_S:g} s",
                why="; ".join(
                    item.reason
                    for target in targets
                    if (item := site_models.items.get(model_key(target.name, target.version))) is not None
                ),
                mend="it is still being tried; atoll status shows how it is",
            ) from None
        finally:
            self._waiting -= 1
            unwatch()

    def _are_ready(self, targets: Sequence[ModelVersion], failures: Mapping[bytes, int]) -> bool:
        """Whether all are ready; raises the errors of ``_load`` if one will not be."""
        are_ready = True
        for target in targets:
            key, what = (model_key(target.name, target.version), f"model {target.name!r} version {target.version!r}")
            item = self._driver.site.site_models.items.get(key)
            if item is None:
                raise Busy(f"{what} is not served here", why=self._decided(target))
            if item.stage == "refused":
                raise UsageError(f"{what} cannot be loaded", why=item.reason)
            if item.stage == "fetching" and item.failures > failures.get(key, 0):
                raise Busy(f"{what} is not here yet", why=item.reason, mend="it is tried again")
            are_ready = are_ready and shown(item, self._driver.site) == "ready"
        return are_ready

    async def _decide(self, name: str, version: str, who: str, *, is_served: bool) -> None:
        token, decided = self._effect_runner.expect()
        self._driver.feed(ModelOverridden(token, name, version, is_served, who))
        await decided

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def models(request: web.Request) -> web.Response:
            return answer(ModelList(models=self.models(request.query.get("model", ""))))

        async def route(request: web.Request) -> web.Response:
            model = _checked_name(request.query.get("model", ""))
            residency = [label for label in request.query.get("residency", "").split(",") if label]
            for label in residency:
                if not JURISDICTION.fullmatch(label):
                    raise UsageError(f"{label!r} is not a jurisdiction")
            application = request.query.get("application", LOCAL)
            if not is_application_name(application):
                raise UsageError(f"{application[:80]!r} is not an application's name")
            return answer(self.explain(model, residency, application))

        async def release(request: web.Request) -> web.Response:
            model = (await read_object(request)).get("model")
            if not isinstance(model, str):
                raise UsageError("model: expected name:version")
            return answer(self.release(model))

        async def control(request: web.Request, *, is_load: bool) -> web.Response:
            model = _checked_name((await read_object(request)).get("model"))
            await self.control(model, OPERATOR, is_load=is_load)
            return answer(Done())

        return [
            PageRoute("viewer", web.get("/1/models", open_to_members(models))),
            PageRoute("viewer", web.get("/1/route/explain", open_to_members(route))),
            web.post("/1/models/release", release),
            web.post("/1/models/load", partial(control, is_load=True)),
            web.post("/1/models/unload", partial(control, is_load=False)),
        ]


def _checked_name(model: object) -> str:
    if not isinstance(model, str) or not all(map(MODEL.fullmatch, model.split(":", 1))):
        raise UsageError(f"{model!r:.80} names no model", mend="give NAME or NAME:VERSION")
    return model


def _place(
    name: str, state: str, reason: str, service_us: int = 0, device: str = "", fallback: str = ""
) -> ModelAtSite:
    return ModelAtSite(device=device, fallback=fallback, name=name, state=state, reason=reason, service_us=service_us)


def _with_context(place: ModelAtSite, tokens: int) -> ModelAtSite:
    if tokens:
        place.context_tokens = tokens
    return place


def _device(item: ModelState) -> str:
    return device_name(item.device) if item.stage == "ready" else ""


def _fallback(item: ModelState) -> str:
    return item.fallback if item.stage == "ready" else ""


def _named(item: ModelState) -> str:
    return f"{item.version.name}:{item.version.version}"


def shown(item: ModelState, site: Site) -> str:
    """A model's stage as shown to the operator, who may send a request as soon as it is ``ready``."""
    is_answered = model_key(item.version.name, item.version.version) in site.site_blobs.answered
    return "loading" if item.stage == "held" or (item.stage == "ready" and not is_answered) else item.stage
