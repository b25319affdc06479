"""Builds a simulated fleet, carries out its sites' effects, and switches power and links."""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache, partial
from itertools import count
from random import Random
from typing import Final

from agent.features.demand.logic.dormant import DormantPlacement
from agent.features.privacy.logic.protections import PrivacyProtections
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state import events as job
from agent.logic.membership.events import SendGossip
from agent.logic.membership.settings import Settings
from agent.logic.site import site_events_and_effects as events
from agent.logic.site.restored_state import SiteCapabilities
from agent.logic.site.site import Site
from agent.simulation.fleet.calls import Calls, Exchange
from agent.simulation.fleet.gateways import SERVICE_US, Gateways
from agent.simulation.fleet.gossip import Gossip
from agent.simulation.fleet.host import Host, Process
from agent.simulation.fleet.keys import BEGIN, ClusterKeys
from agent.simulation.fleet.links import Links
from agent.simulation.fleet.scenario import EVENT_S, FleetScenario
from agent.simulation.fleet.work import Work
from agent.simulation.membership_world import StatementCache
from agent.simulation.nat import PORT, Router
from agent.wire.catalog_documents import Body
from agent.wire.membership_records import Endpoint, InboundBlock, Signed
from agent.wire.mesh_calls import CALLS, REPLIES, Call, DialBack, DialedBack, Introduction, Push, Reply, SyncRequest

DATASET: Final = "data"
REGION_WIDTH: Final = 0.1
"""Of the unit square, whose diagonal is the longest link."""
LOAD_S, DIAL_TIMEOUT_S = 0.3, 4.0
"""Time to load a model, and to find that a port is closed."""
RETURN_S: Final = 30.0
"""A site that has just come back may still be declared dead by suspicions from its absence."""
MACHINES = (DormantPlacement, PrivacyProtections)
"""Those in the manifests of the features. The simulator is pure, so it cannot look them up."""


class Fleet:
    """All sites; they begin without power."""

    def __init__(self, plan: FleetScenario) -> None:
        """The same plan gives the same run."""
        self.plan, self.rng = plan, Random(plan.seed)  # noqa: S311 - reproducible on purpose
        self.links = Links(plan, self.rng)
        self.calls = Calls(self.links)
        self._clock, self._keys = self.links.clock, ClusterKeys(self.rng)
        self._gossip, self.work = Gossip(self.links, self.calls), Work(self.links, self.calls)
        self.gateways = Gateways(self.links, self.calls)
        self._statements, self._numbers = StatementCache(), count(1)
        self._unanswered: dict[int, Exchange] = {}
        centers = [(self.rng.random(), self.rng.random()) for _ in range(plan.regions)]
        self.hosts = [self._add_host(number, centers) for number in range(plan.sites)]
        self._named = {host.keys.identity.claims.name: host for host in self.hosts}
        self._at_endpoint = {host.endpoint.host: host for host in self.hosts}
        self._sides: dict[Host, int] = {}
        self._healed_at = -NEVER
        self._missed: set[Host] = set()
        """Hosts that were without power while others had it."""
        self.wrong_deaths: dict[Host, float] = {}
        """When each site was first declared dead although the declaring site could reach it."""
        self.called = Counter[str]()
        """Calls by their type."""

    def _add_host(self, number: int, centers: list[tuple[float, float]]) -> Host:
        rng, region = self.rng, number % len(centers)
        x, y = (center * (1 - REGION_WIDTH) + REGION_WIDTH * rng.random() for center in centers[region])
        public = f"198.18.{number >> 8}.{number & 255}"
        router = Router(public) if _is_among(number, self.plan.hidden_share) else None
        address = public if router is None else f"10.{number >> 8}.{number & 255}.2"
        keys = self._keys.admit(f"site-{number}", f"region-{region}")
        has_data = _is_among(self.plan.sites - 1 - number, self.plan.data_share)
        host = Host(keys, keys.identity.site, Endpoint(address, PORT, PORT + 1), (x, y), router, has_data)
        self.links.hosts[host.id] = self.links.at_address[public] = host
        return host

    # --- time ------------------------------------------------------------------------------------
    @property
    def now(self) -> float:
        """Virtual seconds."""
        return self._clock.now

    def run(self, seconds: float) -> None:
        """Let time pass."""
        self._clock.run_until(self.now + seconds)

    def wait(self, is_done: Callable[[Process], bool], most_s: float, step_s: float = 0.25) -> float:
        """Run until each running site has been done at some moment; returns the seconds, or ``NEVER``."""
        began, waiting = self.now, self.running()
        while self.now - began <= most_s:
            # Stop at the first that is not done, because a test may read all members.
            while waiting and is_done(waiting[-1]):
                waiting.pop()
            if not waiting:
                return self.now - began
            self.run(step_s)
        return NEVER

    def running(self) -> list[Process]:
        """The processes of all sites that have power."""
        return [host.process for host in self.hosts if host.process is not None]

    # --- power and links -------------------------------------------------------------------------
    def power_on(self, hosts: Iterable[Host], within_s: float) -> None:
        """Start the sites, each at a random moment."""
        for host in hosts:
            self._clock.call_at(self.now + self.rng.uniform(0.0, within_s), self._start, host)
        self.run(within_s)

    def _start(self, host: Host) -> None:
        host.boot_epoch += 1
        process = host.process = Process(host, self._clock, self.plan, self.rng, self._perform)
        trust, identities, signer = self._keys.open(host.keys, process.pay)
        datasets: dict[str, tuple[str, ...]] = {DATASET: ("*",)} if host.has_data else {}
        process.site = Site(
            identity=host.keys.identity,
            passport=host.keys.passport,
            endpoint=host.endpoint,
            boot_epoch=host.boot_epoch,
            settings=SiteCapabilities(datasets, True, "", 1.0),
            swim_settings=getattr(Settings, self.plan.link)(),
            signer=signer,
            identities=identities,
            trust=trust,
            stored=host.stored(),
            rng=self.rng,
            now=self.now,
            wall_offset_s=BEGIN.timestamp(),
            read=self._statements.read,
            machines=MACHINES,
        )
        host.peers = ()
        self._gossip.started(process)
        self.gateways.started(process)
        process.do(EVENT_S, process.feed, events.WorkerUp())

    def power_off(self, hosts: Iterable[Host]) -> None:
        """Stop the sites without a word."""
        hosts = [other for other in hosts if other.process is not None]

        @cache
        def entry(site: SiteId, signed: Signed) -> Introduction:
            return Introduction(self.links.hosts[site].keys.passport, signed)

        for host in hosts:
            assert host.process is not None
            members = host.process.site.swim.members().values()
            host.peers = tuple(entry(member.site, member.signed) for member in members)
            self.gateways.stopped(host.process)
            host.process.is_running, host.process = False, None
        if self.running():
            self._missed.update(hosts)
        self._break_silent()

    def cut_off(self, hosts: Iterable[Host]) -> None:
        """Let the hosts reach only each other."""
        for host in hosts:
            host.side = 1
        self._break_silent()

    def heal(self) -> None:
        """End the cut."""
        self._sides, self._healed_at = {other: other.side for other in self.hosts}, self.now
        for host in self.hosts:
            host.side = 0

    def _break_silent(self) -> None:
        self.calls.break_silent()
        self._gossip.break_silent()
        self._unanswered = {
            number: exchange for number, exchange in self._unanswered.items() if exchange.caller.is_running
        }

    def submit(self, process: Process, *bodies: Body) -> None:
        """Sign documents, and hand them to a site."""
        documents = tuple(self._keys.sign(body, self.now) for body in bodies)
        process.do(EVENT_S, process.feed, events.Submitted(0, documents))

    # --- effects ---------------------------------------------------------------------------------
    def _perform(self, process: Process, effect: events.SiteEffect) -> None:  # noqa: C901, PLR0912 - one case an effect
        match effect:
            case SendGossip():
                self._gossip.send(process, effect)
            case events.GatewayChanged(member):
                self.gateways.view_changed(process, member)
            case events.Ask():
                self._ask(process, effect)
            case events.SendReply(call, reply):
                if (exchange := self._unanswered.pop(call, None)) is not None:
                    self.calls.answer(exchange, reply, len(REPLIES.pack(reply)))
            case events.LogMessage(text):
                self._note_death(process, text)
            case events.FetchBlob():
                process.later(0.0, self.work.fetch, process, effect)
            case job.ReadBlob(digest):
                process.later(0.0, self.work.read, process, digest)
            case job.StoreBytes():
                self.work.store(process, effect)
            case job.ForgetBlob(digest) if digest not in process.site.held:
                process.host.blobs.discard(digest)
            case events.LoadModel(key):
                ready = events.ModelReady(key, ("CPU",), "{}", SERVICE_US)
                process.later(LOAD_S, process.feed, ready)
            case events.Resolved(_, errors):
                assert not any(errors), errors
            case _ if isinstance(effect, job.Train | job.Evaluate | job.Check | job.Work):
                self.work.begin(process, effect)
            case _:
                pass  # it has no effect on other sites

    def _ask(self, process: Process, effect: events.Ask) -> None:
        message = effect.message
        self.called[type(message).__name__] += 1
        if effect.site is not None:
            target: Host | None = self.links.hosts[effect.site]
        else:
            target = self._at_endpoint.get(effect.endpoint.host)

        def ended(reply: object) -> None:
            if target is None or not isinstance(reply, Reply):
                process.feed(events.CallEnded(effect.call, effect.site, None, "no answer"))
            else:
                process.feed(events.CallEnded(effect.call, target.id, reply))

        purpose = _purpose_of(message)
        received, size = partial(self._received, message), len(CALLS.pack(message))
        exchange = Exchange(process, target, purpose, size, received, ended, effect.may_detour)
        self.calls.begin(exchange, effect.timeout_s)

    def _received(self, message: Call, process: Process, exchange: Exchange) -> None:
        if isinstance(message, DialBack):
            self._dial_back(process, exchange)
            return
        number = next(self._numbers)
        self._unanswered[number] = exchange
        process.feed(events.CallReceived(number, exchange.caller.host.id, message))

    def _dial_back(self, process: Process, asked: Exchange) -> None:
        """Try a new direct connection to the caller, as the daemon does."""

        def ended(is_open: object) -> None:
            closed = 0 if is_open else int(InboundBlock.MESH | InboundBlock.DATA)
            self.calls.answer(asked, DialedBack(closed, ""), 0)

        caller = asked.caller.host
        test = Exchange(
            process,
            caller if caller.router is None else None,
            asked.purpose,
            0,
            lambda _, exchange: self.calls.answer(exchange, True, 0),
            ended,
            may_detour=False,
        )
        self.calls.begin(test, DIAL_TIMEOUT_S, is_pooled=False)

    def _note_death(self, observer: Process, text: str) -> None:
        name, is_death, _ = text.partition(" is dead")
        subject = self._named.get(name) if is_death else None
        if subject is None or subject.process is None or subject.side != observer.host.side:
            return
        was_cut = self._sides.get(subject) != self._sides.get(observer.host)
        if was_cut and self.now < self._healed_at + RETURN_S:
            return
        if subject not in self._missed or self.now > subject.process.started_at + RETURN_S:
            self.wrong_deaths.setdefault(subject, self.now)


def _purpose_of(message: Call) -> str:
    match message:
        case SyncRequest(skips_members=True) | Push(documents=[_, *_]):
            return "catalog"
        case _:
            return "jobs" if hasattr(message, "job") else type(message).__name__


def _is_among(number: int, share: float) -> bool:
    """Whether a site belongs to a share of all that is spread evenly."""
    return int((number + 1) * share) > int(number * share)
