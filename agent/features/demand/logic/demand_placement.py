"""Runs ``agent.features.demand.logic.machine`` as a part of the site: turns its effects into calls, loads and unloads."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, NamedTuple, assert_never

from agent.features.demand.logic.demand_surroundings import SiteSurroundings
from agent.features.demand.logic.events import Answered, Event, GiveUp, Respond, Send, Take
from agent.features.demand.logic.former_versions import FormerVersions
from agent.features.demand.logic.holder_news import HolderNews
from agent.features.demand.logic.machine import DemandPlacement
from agent.foundation.ids import SiteId
from agent.logic.membership.swim import Swim
from agent.logic.site.models.stand_ins import StandIns
from agent.logic.site.site_events_and_effects import AskSite, CallEnded, GatewayChanged, Noted, SendReply, SiteEffect
from agent.logic.site.transfer_hours import TransferHours
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_inventory import unplaced_key
from agent.wire.placement_messages import CopyAnswer, CopyWanted, DemandCounted, HostFound, NoHostFound

CALL_TIMEOUT_S: Final = 5.0


class Loadable(NamedTuple):
    """What a request can have loaded of one model."""

    version: str = ""
    jurisdictions: tuple[str, ...] = ()
    """Of the sites that may load it."""
    is_unplaced: bool = False
    """Its coordinator finds no site for a copy."""
    former_key: bytes = b""
    """See ``FormerVersions.find``."""


class SitePlacement:
    """The machine, and what the rest of the site needs to know of it."""

    def __init__(
        self,
        surroundings: SiteSurroundings,
        swim: Swim,
        stand_ins: StandIns,
        former: FormerVersions,
        transfers: TransferHours,
        emit: Callable[[SiteEffect], None],
        ask: AskSite,
        update_models: Callable[[float], None],
        now: float,
    ) -> None:
        """``update_models`` fetches, loads and unloads; it calls ``read_catalog`` and ``list_copies``."""
        self.surroundings = surroundings
        self.machine = DemandPlacement(surroundings, now)
        surroundings.taken = self.machine.cache.copies
        self._swim = swim
        self._stand_ins = stand_ins
        self._former = former
        self._transfers = transfers
        self._emit = emit
        self._ask = ask
        self._update_models = update_models
        self.loadable: Mapping[str, Loadable] = {}
        """For the gateway, by model."""
        self._unplaced = frozenset[str]()
        self.news = HolderNews(swim, ask)

    def read_catalog(self, now: float) -> None:
        """Follow the deployments."""
        surroundings = self.surroundings
        surroundings.read_catalog()
        self.catch_up(now)
        served = (model for model in self._stand_ins.last_served() if model in surroundings.terms)
        self.machine.adopt([model for model in served if not surroundings.why_excluded(model)], now)

    def catch_up(self, now: float) -> None:
        """Follow the members; call it before reading ``surroundings``."""
        surroundings = self.surroundings
        unplaced = self.machine.searches.unplaced
        is_same = len(self.loadable) == len(surroundings.offered) and unplaced == self._unplaced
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
                case Take(model, reason):
                    self._emit(Noted(f"this site takes model {model}: {reason}"))
                case GiveUp():
                    self._give_up(effect)
                case HostFound() | NoHostFound():
                    self._emit(effect)
                case _:
                    assert_never(effect)
        is_news |= self.machine.searches.unplaced != self._unplaced
        if is_news or any(isinstance(effect, Take | GiveUp) for effect in effects):
            self._update_models(now)
        for sent in unsent:
            self.step(Answered(sent, None), now)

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
            case Answered(Send(site, CopyWanted(model)), CopyAnswer(is_ready=True)) if model in surroundings.offered:
                if site not in surroundings.other_holders(model):
                    self.news.fetch(site)
            case DemandCounted(_, rows):
                for row in rows:
                    is_missed = row.is_missed and row.model in surroundings.offered
                    if is_missed and (nearest := surroundings.nearest_copy(row.model, row.label)) is not None:
                        self.news.fetch(nearest.site)
            case _:
                pass

    def _give_up(self, effect: GiveUp) -> None:
        self._emit(Noted(f"this site gives up model {effect.model}: {effect.reason}"))
        if not self.surroundings.why_excluded(effect.model):  # a copy that the catalog has moved is handed over
            self._stand_ins.forget(effect.model)

    def _ended(self, sent: Send, ended: CallEnded, now: float) -> None:
        self.step(Answered(sent, ended.reply), now)
