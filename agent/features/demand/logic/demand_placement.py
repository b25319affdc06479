"""Runs ``DemandPlacement`` as a part of the site: turns its effects into calls, loads and unloads."""

from collections.abc import Iterable, Mapping
from functools import partial
from typing import Final, assert_never

from agent.features.demand.logic.adapter_demand import AdapterDemand
from agent.features.demand.logic.events import Answered, Called, Event, EvictReplica, LoadReplica, Respond, Send
from agent.features.demand.logic.former_versions import FormerVersions
from agent.features.demand.logic.holder_record_fetch import HolderRecordFetch
from agent.features.demand.logic.machine import DemandPlacement
from agent.features.demand.logic.site_environment import SiteEnvironment
from agent.foundation.ids import SiteId
from agent.logic.site.model_load_overrides import NameAndVersion
from agent.logic.site.models.scaling_machine import Loadable, Offered, ScalingHost, ScalingMachine
from agent.logic.site.site_events_and_effects import CallEnded, GatewayChanged, LogMessage, SendReply
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_inventory import unplaced_key
from agent.wire.placement_messages import (
    DemandCounted,
    HostFound,
    NoHostFound,
    PlacementCall,
    ReplicaReply,
    ReplicaRequest,
    split_mark,
)

CALL_TIMEOUT_S: Final = 5.0


class SitePlacement(ScalingMachine):
    """The machine, and what the rest of the site needs to know of it."""

    def __init__(self, host: ScalingHost, now: float) -> None:
        super().__init__(host, now)
        self.surroundings = surroundings = SiteEnvironment(host)
        self.machine = DemandPlacement(surroundings, now)
        surroundings.taken = self.machine.cache.copies
        self._swim = host.swim
        self._stand_ins = host.versions.stand_ins
        self._overrides = host.overrides
        self._former = FormerVersions(surroundings, host.site_models, host.index)
        self._adapters = AdapterDemand(surroundings, host)
        self._is_loadable_stale = False
        self._transfers = host.transfers
        self._ask = host.ask
        self._update_models = host.update_models
        self._unplaced = frozenset[str]()
        self._news = HolderRecordFetch(host.swim, host.ask, host.take_record)

    @property
    def offered(self) -> Mapping[str, Offered]:
        """As of the last ``read_catalog``."""
        return self.surroundings.offered

    @property
    def has_copies(self) -> bool:
        """Also those that are not ready."""
        return bool(self.surroundings.taken)

    def needs_replica(self, model: str) -> bool:
        """Its deployment is not the only reason; see ``SiteEnvironment.terms``."""
        return bool(self.surroundings.terms[self._adapters.find_base(model)].replicas_min)

    def list_hosts(self, model: str) -> Iterable[SiteId]:
        """For requests without a label."""
        return self.surroundings.hosts(model, ())

    def plan_load(self, model: str, now: float) -> set[NameAndVersion]:
        """A load pins a copy, unless it only ends an unload."""
        number = self.offered[model].version.version
        if not self._overrides.is_unloaded(model, number) or self.surroundings.why_not_here(model):
            return set()
        self.machine.adopt([model], now)
        return {(model, number)}

    def count_memory(self, measured: Mapping[bytes, int]) -> None:
        """Work out the room for further copies."""
        self.surroundings.measured(measured)

    def set_throttled(self, reason: str) -> None:
        """A throttled site takes no copy, and looks for successors of its own."""
        self.surroundings.throttled_because = reason

    def answer(self, call: int, sender: SiteId, message: PlacementCall, now: float) -> None:
        """The machine replies in the same step."""
        self.step(Called(call, sender, message), now)

    def wake_at(self) -> float:
        """The machine has the only timer."""
        return self.machine.wake_at()

    def read_catalog(self, now: float) -> None:
        """Follow the deployments."""
        surroundings = self.surroundings
        before = surroundings.offered
        surroundings.read_catalog()
        self._is_loadable_stale |= self._adapters.read_catalog() or surroundings.offered != before
        self.catch_up(now)
        served = (model for model in self._stand_ins.last_served() if model in surroundings.terms)
        self.machine.adopt([model for model in served if not surroundings.why_excluded(model)], now)

    def catch_up(self, now: float) -> None:
        """Follow the members; call it before reading ``surroundings``."""
        surroundings = self.surroundings
        unplaced = self.machine.searches.unplaced
        is_same = not self._is_loadable_stale and unplaced == self._unplaced
        if not surroundings.catch_up(now) and is_same:
            return
        self._unplaced = frozenset(unplaced)
        surroundings.count_memory()  # an older site may have come or gone, which changes the terms
        self._update_loadable()

    def _update_loadable(self) -> None:
        surroundings = self.surroundings
        loadable = {
            model: Loadable(
                offered.version.version,
                surroundings.host_jurisdictions(model),
                self._is_unplaced(model),
                self._former.find(model),
            )
            for model, offered in surroundings.offered.items()
        }
        loadable |= self._adapters.list_loadable(loadable)
        self._is_loadable_stale = False
        if loadable != self.loadable:
            self.loadable = loadable
            self._emit(GatewayChanged())

    def _is_unplaced(self, model: str) -> bool:
        if self._swim.is_isolated:  # its coordinator's word is out of date
            return bool(self.surroundings.why_unable(model))
        return model in self._unplaced or self.surroundings.is_told_unplaced(model)

    def list_announced(self) -> list[bytes]:
        """Return the keys that tell other sites of missing copies."""
        unplaced = (model for model in self._unplaced if model in self.loadable and self.loadable[model].jurisdictions)
        keys = [unplaced_key(model_key(model, self.loadable[model].version)) for model in unplaced]
        return keys + self.surroundings.list_announced() + self._former.list_announced()

    def list_copies(self, model: str) -> tuple[SiteId, ...]:
        """The sites that have a model ready, and this one if it has taken it."""
        surroundings = self.surroundings
        if model not in surroundings.offered:
            return ()
        is_here = model in surroundings.taken and not surroundings.why_excluded(model)
        return tuple(sorted(surroundings.other_holders(model) | ({surroundings.me} if is_here else set())))

    def step(self, event: Event, now: float) -> None:
        """Pass an event to the machine, and carry out its effects."""
        self.catch_up(now)
        surroundings = self.surroundings
        surroundings.why_no_transfers = self._transfers.why_waiting() if self._transfers.closed_for_s(now) else ""
        is_news = self._follow_failures()
        event = self._count_for_bases(event, now)
        self._fetch_news(event)
        members = self._swim.members()
        unsent = []
        effects = self.machine.step(event, now)
        for effect in effects:
            match effect:
                case Send(site, message) if site in members:
                    self._ask(
                        site, members[site].record.endpoint, message, CALL_TIMEOUT_S, partial(self._ended, effect)
                    )
                case Send():
                    unsent.append(effect)
                case Respond(call, reply):
                    self._emit(SendReply(call, reply))
                case LoadReplica(model, reason):
                    self._emit(LogMessage(f"this site takes model {model}: {reason}"))
                case EvictReplica():
                    self._give_up(effect)
                case HostFound() | NoHostFound():
                    self._tell_gateway(effect)
                case _:
                    assert_never(effect)
        is_news |= self.machine.searches.unplaced != self._unplaced
        if is_news or any(isinstance(effect, LoadReplica | EvictReplica) for effect in effects):
            self._update_models(now)
        for sent in unsent:
            self.step(Answered(sent, None), now)

    def _count_for_bases(self, event: Event, now: float) -> Event:
        if not isinstance(event, DemandCounted):
            return event
        counted, verdicts = self._adapters.for_bases(event, now)
        for verdict in verdicts:
            self._emit(verdict)
        return counted

    def _tell_gateway(self, verdict: HostFound | NoHostFound) -> None:
        _, mark = split_mark(verdict.label)
        for told in self._adapters.for_adapters(verdict) if mark else (verdict,):
            self._emit(told)

    def _follow_failures(self) -> bool:
        """Return whether ``list_announced`` may have changed."""
        is_news = self.surroundings.follow_failures()
        if self._former.follow_loads():
            self._update_loadable()
            return True
        return is_news

    def _fetch_news(self, event: Event) -> None:
        """Ask the sites whose copies are not as gossip has told."""
        surroundings = self.surroundings
        match event:
            case Answered(Send(site, ReplicaRequest(model)), ReplicaReply(is_ready=True)) if (
                model in surroundings.offered
            ):
                if site not in surroundings.other_holders(model):
                    self._news.fetch(site)
            case DemandCounted(_, rows):
                for row in rows:
                    is_missed = row.is_missed and row.model in surroundings.offered
                    if is_missed and (nearest := surroundings.nearest_copy(row.model, row.label)) is not None:
                        self._news.fetch(nearest.site)
            case _:
                pass

    def _give_up(self, effect: EvictReplica) -> None:
        self._emit(LogMessage(f"this site gives up model {effect.model}: {effect.reason}"))
        if not self.surroundings.why_excluded(effect.model):  # a copy that the catalog has moved is handed over
            self._stand_ins.forget(effect.model)

    def _ended(self, sent: Send, ended: CallEnded, now: float) -> None:
        self.step(Answered(sent, ended.reply), now)
