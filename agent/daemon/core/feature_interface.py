"""What a feature of the daemon gets, and what it returns.

Each feature's folder has a ``feature.py`` with one function that takes the ``Core`` and returns a ``Feature``.
``agent.daemon.run`` lists those of the core; an optional feature names its own in its manifest.
"""

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from inspect import iscoroutinefunction
from itertools import chain
from pathlib import Path
from typing import Any, TypeVar

from aiohttp import web

from agent.config.announced_addresses import Location
from agent.config.data_origins import live_origins
from agent.config.holding_kinds import HoldingKind
from agent.config.settings import SiteSettings
from agent.daemon.api.data_provenance import NO_DATA, RECIPIENT, Answerer, DataOutput, Origins, declared
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.logins import Serve
from agent.daemon.api.roles import View
from agent.daemon.core.addresses import Addresses
from agent.daemon.core.capabilities import capabilities_after
from agent.daemon.core.effect_runner import EffectRunner
from agent.daemon.core.findings import Audience, Finding
from agent.daemon.core.holdings import Finder, Holdings
from agent.daemon.core.last_run import LastRunFile
from agent.daemon.core.lifecycle import Lifecycle
from agent.daemon.core.output_filtering import (
    RecentRestrictions,
    guarded,
    guarded_route,
    told_findings,
    told_metrics,
    told_reply,
    withheld_notice,
)
from agent.daemon.core.reachability import obstacles
from agent.daemon.core.reloading import Reconfigure, Reloading
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.core.witness_records import RecordContributor, WitnessRecords
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.database.store import Store
from agent.drivers.mesh.client import MeshClient
from agent.drivers.mesh.gossip_transport import GossipSocket
from agent.drivers.mesh.server import Handle
from agent.drivers.network import tls
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.feature_registry import FeatureError, load, name_feature
from agent.drivers.system.keystore import SiteKeys
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import SiteId
from agent.foundation.json_object import JsonObject
from agent.logic.hardware.runtime_settings import Hardware
from agent.logic.identity.certificates import Identity
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.logic.identity.login_handshake import Purpose
from agent.logic.membership.member import Member
from agent.logic.site.blob_bases import SiteBases
from agent.logic.site.site import Site
from agent.logic.site.site_events_and_effects import Reconfigured
from agent.logic.training.origin_policy import ALERT_RECEIVER
from agent.wire.answers.status import Process
from agent.wire.catalog_documents import Body
from agent.wire.membership_records import Endpoint
from agent.wire.mesh_calls import Call, Reply
from agent.wire.origin import Origin

Task = Callable[[], Coroutine[Any, Any, None]]


@dataclass(kw_only=True, eq=False, repr=False)
class Feature:
    """What a feature adds to the site. A subclass also has the parts that later features use.

    Each ``DataOutput`` says what it derives from, and the core withholds it from those who may not get that.
    """

    routes: Sequence[web.RouteDef] = ()
    """The feature's routes of the admin API. The web UI also serves each ``PageRoute`` among them."""
    views: Sequence[View] = ()
    """The feature's views in the web UI."""
    questions: Sequence[Answerer] = ()
    """The questions of other sites that the feature answers, each made with ``answer_with``."""
    calls: Sequence[Callable[[Handle], Handle]] = ()
    """Each function wraps a handler: it answers some calls of other sites, and passes the rest to that handler."""
    checks: Sequence[DataOutput[Iterable[Finding]]] = ()
    """Health checks. Their findings are shown by the doctor, the status and the web UI, and are sent as alerts."""
    slow_checks: Sequence[DataOutput[Iterable[Finding]]] = ()
    """Checks that run only for the doctor and for alerts, because the status may be read every second."""
    status: DataOutput[Awaitable[JsonObject]] | None = None
    """Returns the feature's keys of ``atoll status --json``, as an object of its own class."""
    processes: Callable[[], list[Process]] = list
    """Returns the feature's rows among the ``processes`` of ``atoll status``."""
    documents: Mapping[type[Body], Callable[[], object]] = field(default_factory=dict)
    """For each kind of document that it follows, what to call when such documents have changed in ``site.catalog``.
    The call must not block. It is not made for the documents that the catalog has at the start."""
    holdings: Mapping[HoldingKind, Finder] = field(default_factory=dict)
    """What the feature needs or holds at a site. Push, apply, drain, move, retire and backup ask before they act."""
    login_servers: Mapping[Purpose, Serve] = field(default_factory=dict)
    """What serves the connections of logins that come for another purpose than the admin API."""
    note_parts: Sequence[RecordContributor] = ()
    """Its shares of the sealed note that other sites keep for this one."""
    resume: Callable[[], Awaitable[None]] | None = None
    """Of a feature that is wired on demand: reads what the last run has stored. Awaited right after the wiring if the
    site starts with the feature. One that wakes later has nothing to go on with."""
    prepare: Callable[[], Awaitable[None]] | None = None
    """Awaited once the admin socket is open, before any of the ``tasks`` runs."""
    tasks: Sequence[Task] = ()
    """They run from when the admin socket is open until the site stops; an exception stops the site."""
    metrics: Sequence[DataOutput[str]] = ()
    """Each returns metrics in the Prometheus text format."""
    reconfigure: Sequence[Reconfigure] = ()
    """Each gets the settings whenever keys that are declared with ``is_live`` have changed."""
    wiring: str = field(default="", init=False)
    """The qualified reference from which an optional feature was wired, for errors; empty for a part of the core."""

    def __post_init__(self) -> None:
        """Refuse an outlet that does not say what it derives from."""
        for outlet in (*self.questions, *self.checks, *self.slow_checks, *self.metrics, self.status):
            if outlet is not None:
                declared(outlet)

    def wake_if_used(self) -> None:
        """Do nothing; only a ``DormantFeature`` can be asleep."""

    def get_wired(self, _kind: type["Feature"], /) -> "Feature":
        """For ``Core.get_feature``. Only a ``DormantFeature`` returns another than itself."""
        return self


F = TypeVar("F", bound=Feature)


def load_wiring(qualified: str, *, is_on_demand: bool) -> Any:
    """Import the function that wires an optional feature. It must be ``async``, unless it is wired on demand."""
    wire = load(qualified)
    name, file = qualified.partition(":")[2], _name_file(qualified)
    if is_on_demand and iscoroutinefunction(wire):
        mend = f"write `def {name}`, and await in Feature.resume"
        raise FeatureError(qualified, f"has the async function {name} in OnDemand", file=file, mend=mend)
    if not is_on_demand and not iscoroutinefunction(wire):
        mend = f"write `async def {name}`"
        raise FeatureError(qualified, f"has the wiring {name}, which is not async", file=file, mend=mend)
    return wire


def _name_file(qualified: str) -> str:
    """Return the file of ``agent.features.NAME.module:function``, below the feature's folder."""
    return "/".join(qualified.partition(":")[0].split(".")[3:]) + ".py"


def check_routes(added: Feature, others: Iterable[Feature]) -> None:
    """Refuse a route that an optional feature has in common with another part of the site."""
    paths = {(route.method, route.path) for route in added.routes}
    for other in others:
        wirings = [feature.wiring for feature in (added, other) if feature.wiring]
        for route in other.routes if wirings else ():
            if (route.method, route.path) in paths:
                owner = f"the feature {name_feature(other.wiring)}" if added.wiring and other.wiring else "the core"
                problem = f"has the route {route.method} {route.path}, which {owner} has too"
                raise FeatureError(wirings[0], problem, file=_name_file(wirings[0]), mend="choose another path")


@dataclass(kw_only=True, eq=False, repr=False)
class Core:
    """The parts of a site that exist before its features."""

    settings: SiteSettings
    """The settings in effect; a reload replaces them."""
    config: Path | None
    """File with these settings, named in commands shown to the operator; None: the packaged one."""
    lifecycle: Lifecycle
    addresses: Addresses
    first_location: Location
    first_keys: SiteKeys
    """The site's keys as they were at the start; ``CertificateRenewal.keys`` has the current certificate."""
    identities: KnownIdentities
    signer: SiteSigner
    verify: tls.Verify
    hardware: Hardware
    store: Store
    blobs: BlobStore
    gossip: GossipSocket
    mesh: MeshClient
    trainers: Trainers
    site: Site
    effect_runner: EffectRunner
    driver: Driver
    last_run: LastRunFile
    notes: WitnessRecords

    def __post_init__(self) -> None:
        """Begin without features."""
        self.features: list[Feature] = []
        self.effect_runner.permissions = self.site.permissions
        self.blobs.known_bases = SiteBases(self.site)
        self.effect_runner.cycle_of = self.site.site_jobs.cycle_of
        self.effect_runner.length_of = self.site.site_jobs.length_of
        self.reloading = Reloading(self.settings, self.config, self._reconfigure)
        self.away: Callable[[], list[tuple[Identity, Endpoint]]] = list
        """Sites that are no longer members because their certificates have expired; set by the feature ``trust``."""
        self.sample_origins: Origins = NO_DATA
        """Where the collected samples have come from; set by the feature ``learning``."""
        self.forget_events: Callable[[Json], Awaitable[Json]] | None = None
        """Erases a person's events from the outbox; set by the feature ``streams``."""
        self.forget_readings: Callable[[], Awaitable[None]] | None = None
        """Drops the readings that streams remember for the web UI; set by the feature ``streams``."""
        self._restrictions = RecentRestrictions()
        self.questions = SiteQuestions(
            self.site, self.mesh, lambda: (identity.claims.name for identity, _ in self.away())
        )
        self.holdings = Holdings(self.site, self.questions)
        self._handle = self.questions.wrap(self.effect_runner.handle)

    def add(self, feature: F) -> F:
        """Answer the feature's questions and calls from now on, and keep its routes, tasks and checks for later."""
        check_routes(feature, self.features)
        self.features.append(feature)
        for answerer in feature.questions:
            self.questions.register(answerer.question, guarded(answerer))
        self.holdings.register(feature.holdings)
        self.effect_runner.on_documents += feature.documents.items()
        for part in feature.note_parts:
            self.notes.add(part)
        for wrap in feature.calls:
            self._handle = wrap(self._handle)
        return feature

    def get_feature(self, kind: type[F]) -> F:
        """Return the feature of this class, which must have been added before."""
        wired = (feature.get_wired(kind) for feature in self.features)
        (feature,) = (feature for feature in wired if isinstance(feature, kind))
        return feature

    def _reconfigure(self, settings: SiteSettings) -> None:
        self.input_origins()  # remembers those that the new settings may lack
        before, self.settings = self.settings, settings
        for feature in self.features:
            for reconfigure in feature.reconfigure:
                reconfigure(settings)
        # Last, because the machine may at once ask for work that needs the new settings.
        now = capabilities_after(self.site.settings, settings, self.hardware)
        renewed = frozenset(
            name
            for name, part in settings.datasets.items()
            if part != before.datasets.get(name) or settings.training != before.training
        )
        self.driver.feed(Reconfigured(now, renewed))

    def routes(self) -> list[web.RouteDef]:
        """The routes of the features added so far."""
        return [guarded_route(route) for feature in self.features for route in feature.routes]

    def live_origins(self) -> list[Origin]:
        """The origins of all that streams read and data sets collect."""
        return [*live_origins(self.settings), *self.sample_origins()]

    def input_origins(self, requests: Iterable[Origin] = ()) -> list[Origin]:
        """The restrictions on the site's recent frames, samples and requests, to which ``requests`` are added."""
        return self._restrictions.note([*self.live_origins(), *requests], monotonic_s())

    def findings(self, reader: Audience) -> list[Finding]:
        """What the checks of all features find now for this reader, as far as the present recipient may get it."""
        recipient = ALERT_RECEIVER if reader is Audience.ALERTS else RECIPIENT.get()
        is_thorough = Audience.STATUS not in reader
        if is_thorough:
            for feature in self.features:
                feature.wake_if_used()
        checks = [check for feature in self.features for check in feature.checks]
        if is_thorough:
            checks += [check for feature in self.features for check in feature.slow_checks]
        found = [finding for check in checks for finding in told_findings(check, recipient)]
        if reader is Audience.DOCTOR:
            found += withheld_notice(chain(*(check.origins() for check in checks)), recipient)
        return [finding for finding in found if finding.readers & reader]

    async def status(self) -> Json:
        """The features' keys of the status. Those that the present recipient may not get are None."""
        found: Json = {}
        for feature in self.features:
            if feature.status:
                is_told = feature.status.is_told()  # type: ignore[attr-defined]  # an instance binds no partial
                keys = await feature.status()
                found.update(keys.items() if is_told else dict.fromkeys(keys))
        return found

    def metrics(self) -> str:
        """The metrics of all features."""
        return "".join(told_metrics(render) for feature in self.features for render in feature.metrics)

    async def start_tasks(self) -> None:
        """Prepare all features, and then start their tasks."""
        for feature in self.features:
            if feature.prepare:
                await feature.prepare()
        for feature in self.features:
            for task in feature.tasks:
                self.driver.spawn(task())

    async def handle(self, sender: SiteId, message: Call) -> Reply:
        """Answer a call of another site; the site's machine gets those that no feature takes."""
        return await told_reply(self.site, self._handle, sender, message)

    def obstacles(self, only: Iterable[Member] | None = None) -> dict[SiteId, str]:
        """Return why each living member cannot be called from here; ``only`` limits the members that are considered."""
        serving = self.effect_runner.inference
        traffic = None if serving is None else serving.traffic
        return obstacles(self.site, traffic, monotonic_s(), only)
