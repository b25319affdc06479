"""The copies that one site has taken, and the rules by which it takes and evicts them.

Each forwarded request earns its model a *credit*: the latency that a copy would have saved. Time uses the credit up, at
the price of the memory: a small rent, plus the worth of the copies that would have to go. The site takes the model
once the credit pays for the download. This is rent-or-buy (Karlin et al. 1988) in the form of a CUSUM test (Page 1954):
a crowd earns a copy in seconds, while chance almost never does.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import takewhile
from typing import Final, NamedTuple

from agent.features.demand.logic.demand import START_BYTES_PER_S, Demand, ReplicaBenefit
from agent.features.demand.logic.environment import CopyStage, Environment
from agent.features.demand.logic.events import Emit, EvictReplica, LoadReplica

DOWNLOAD_BYTES_PER_S: Final = 1e9
"""One second of saved latency pays for a download of this size."""
RENT_S_PER_S: Final = 1e-5
RENT_BYTES: Final = 200e6
"""A copy must save ``RENT_S_PER_S``, and as much again for each ``RENT_BYTES`` of memory."""
REQUESTS_MIN: Final = 20
"""The credit must be that of so many requests, however small the model is."""
REQUESTS_PER_IDLE_MIN: Final = 4
"""With fewer requests in a model's ``idle_s``, its copy would keep coming and going."""
MARGIN: Final = 1.5
"""A copy replaces others only if it is worth this many times as much."""
LATE_FACTOR: Final = 10.0
"""Against the download and the rent, the latency of an application that misses its target counts so many times."""
EVICTIONS_COUNTED_MAX: Final = 6.0
"""Each recent eviction doubles the credit that a model needs, so that bursts do not swap two models for ever."""
SETTLE_S: Final = 20.0
"""A new copy is not evicted for a better one until the requests of other sites have found it."""
FIRST_REQUEST_S: Final = 10.0
"""Time for the request that has waited for a copy to hear of it."""
QUIET_S: Final = 2.0
"""After so long without a request, a model's last copy makes room for a request that waits."""
LAST_COPY_QUIET_S: Final = 60.0
"""The same for requests that would only be answered sooner, unless its demand has clearly ended."""
TURN_S: Final = 10.0
"""If all copies are in use, one that has served for so long, and for as long as a load may take, makes room."""
SLOWER_S_MAX: Final = 0.01
"""A copy that answers this much later than another site would is given up."""
BLOCKED_S: Final = 300.0
"""A copy that cannot be fetched or loaded is forgotten after this time, so that demand can try it again."""


@dataclass(slots=True)
class Replica:
    """A model that this site has taken."""

    reason: str
    stage: CopyStage
    since: float
    """When it reached its stage."""


class Eviction(NamedTuple):
    """The copies that would make room for a model."""

    models: tuple[str, ...] = ()
    saved_s_per_s: float = 0.0
    """Their worth, as far as it counts against that model."""


class ReplicaCache:
    """Owns the copies."""

    def __init__(self, surroundings: Environment, demand: Demand, emit: Emit) -> None:
        self._surroundings = surroundings
        self._demand = demand
        self._emit = emit
        self.copies: dict[str, Replica] = {}
        self._ranking: list[tuple[str, ReplicaBenefit]] = []
        self._ranked_at = -math.inf
        self._used_bytes: int | None = None
        self._kept_bytes: int | None = None

    def forget_sums(self) -> None:
        """Drop what was computed over all copies, because they or the surroundings may have changed."""
        self._ranked_at = -math.inf
        self._used_bytes = self._kept_bytes = None

    # --- changes ---------------------------------------------------------------------------------
    def take(self, model: str, reason: str, eviction: Eviction, now: float) -> None:
        """Take a model in place of others."""
        for victim in eviction.models:
            self.evict(victim, f"{model} needs its memory", now)
        self.copies[model] = Replica(reason, "arriving", now)
        self.forget_sums()
        self._emit(LoadReplica(model, reason))

    def evict(self, model: str, reason: str, now: float) -> None:
        """Give up a copy that still has some use."""
        self._demand.of(model).evictions.add(1, now)
        self.give_up(model, reason)

    def give_up(self, model: str, reason: str) -> None:
        """Give up a copy."""
        del self.copies[model]
        self.forget_sums()
        self._demand.note_given_up(model)
        self._emit(EvictReplica(model, reason))

    def follow_site(self, now: float) -> None:
        """Note how far each copy is, and drop those that may not be here any more."""
        surroundings = self._surroundings
        self.forget_sums()
        for model, copy in list(self.copies.items()):
            if model not in surroundings.terms:
                del self.copies[model]  # its deployment decides again, and may well keep it here
            elif reason := surroundings.why_excluded(model):
                self.give_up(model, reason)
            elif (stage := surroundings.stage(model)) != copy.stage:
                copy.stage = stage
                copy.since = now

    def tidy(self, now: float) -> None:
        """Take the required models, and give up the copies that are useless or no longer fit."""
        surroundings = self._surroundings
        for model, reason in surroundings.required().items():
            if model in surroundings.terms and model not in self.copies and not surroundings.why_excluded(model):
                self.take(model, reason, self.find_room(model, now, is_urgent=True) or Eviction(), now)
        for model in list(self.copies):
            if (reason := self.why_useless(model, now)) and not self.why_kept(model):
                self.give_up(model, reason)
        if self.free_bytes < 0:
            self._shrink(now)

    def _shrink(self, now: float) -> None:
        for model, worth in self._rank(now):
            if self.free_bytes >= 0:
                break
            if self._may_evict(model, worth, now, is_urgent=True):
                self.give_up(model, "this site has too little memory for it")

    def why_useless(self, model: str, now: float) -> str:
        """Why a copy does nothing for any request; empty if it does."""
        copy = self.copies[model]
        idle_s = self._surroundings.terms[model].idle_s
        demand = self._demand.of(model)
        unused_s = now - max(copy.since, demand.used_at)
        if copy.stage == "blocked":
            return "it cannot be served here" if unused_s > BLOCKED_S else ""
        if copy.stage != "ready":
            return ""
        if unused_s > idle_s:
            return f"it has had no request for {idle_s:g} s"
        if any(flow.slowness_s(now) for flow in demand.flows.values()):
            worth = self._demand.worth(model, now)
            if worth.saving_s < -SLOWER_S_MAX and not worth.is_last:
                return "another site responds sooner than this one"
        return ""

    # --- memory ----------------------------------------------------------------------------------
    @property
    def free_bytes(self) -> int:
        """Memory that no copy uses; negative if they use too much."""
        if self._used_bytes is None:
            self._used_bytes = self._sum_bytes(self._list_deployed())
        return self._surroundings.room_bytes - self._used_bytes

    @property
    def unkept_bytes(self) -> int:
        """Memory that is free, or whose copies may go."""
        if self._kept_bytes is None:
            self._kept_bytes = self._sum_bytes(filter(self.why_kept, self._list_deployed()))
        return self._surroundings.room_bytes - self._kept_bytes

    def _list_deployed(self) -> list[str]:
        """Between two steps, a copy may outlast its deployment."""
        terms = self._surroundings.terms
        return [model for model in self.copies if model in terms]

    def _sum_bytes(self, models: Iterable[str]) -> int:
        terms = self._surroundings.terms
        return sum(terms[model].memory_bytes for model in models if self.copies[model].stage != "blocked")

    def why_kept(self, model: str) -> str:
        """Why a copy stays whatever it is worth; empty if it does not."""
        if reason := self._surroundings.why_pinned(model):
            return reason
        return "it is one of the replicas_min" if self._surroundings.keeps_minimum(model) else ""

    def why_too_large(self, model: str) -> str:
        """Why a model does not fit even after all possible evictions; empty if it would."""
        terms = self._surroundings.terms
        needed_bytes = terms[model].memory_bytes
        if needed_bytes <= self.free_bytes:
            return ""
        room_bytes = max(self.unkept_bytes, 0)
        if needed_bytes <= room_bytes:
            return ""
        room_mib = room_bytes / 2**20
        return f"it needs {needed_bytes / 2**20:.1f} MiB, and serving.sessions_bytes leaves {room_mib:.1f} MiB"

    def find_room(self, model: str, now: float, *, is_late: bool = False, is_urgent: bool = False) -> Eviction | None:
        """Return the least useful copies that leave enough memory; None if those that may go do not."""
        if self._surroundings.terms[model].memory_bytes <= self.free_bytes:
            return Eviction()
        ranked = takewhile(lambda pair: is_late or is_urgent or not pair[1].is_late, self._rank(now))
        movable = (pair for pair in ranked if self._may_evict(*pair, now, is_urgent=is_urgent))
        return self._choose_victims(model, movable, is_late=is_late)

    def find_turn(self, model: str, now: float) -> Eviction | None:
        """As ``find_room``, but a model's last copy goes even while it is in use, once it has had its turn."""
        movable = (
            (other, worth)
            for other, worth in self._rank(now)
            if self._has_had_turn(other, now) or self._may_evict(other, worth, now, is_urgent=True)
        )
        return self._choose_victims(model, movable, is_late=False)

    def _has_had_turn(self, model: str, now: float) -> bool:
        copy = self.copies[model]
        load_s = self._surroundings.terms[model].memory_bytes / START_BYTES_PER_S
        return copy.stage == "ready" and now - copy.since >= max(TURN_S, load_s)

    def _choose_victims(
        self, model: str, movable: Iterable[tuple[str, ReplicaBenefit]], *, is_late: bool
    ) -> Eviction | None:
        terms = self._surroundings.terms
        missing_bytes = terms[model].memory_bytes - self.free_bytes
        chosen: list[tuple[str, ReplicaBenefit]] = []
        for other, worth in movable:
            chosen.append((other, worth))
            missing_bytes -= terms[other].memory_bytes
            if missing_bytes <= 0:
                break
        if missing_bytes > 0:
            return None

        # A large copy at the end may have made small ones before it unnecessary.
        victims: list[str] = []
        lost_s_per_s = 0.0
        for other, worth in reversed(chosen):
            if missing_bytes + terms[other].memory_bytes <= 0:
                missing_bytes += terms[other].memory_bytes
                continue
            victims.append(other)
            if worth.is_late or not is_late:
                lost_s_per_s += max(worth.saved_s_per_s, 0.0)
        return Eviction(tuple(victims), lost_s_per_s)

    def _rank(self, now: float) -> list[tuple[str, ReplicaBenefit]]:
        """Return the copies that need not stay, the least useful for its memory first."""
        if now != self._ranked_at:
            terms = self._surroundings.terms
            movable = [model for model in self._list_deployed() if not self.why_kept(model)]
            valued = [(model, self._demand.worth(model, now)) for model in movable]
            valued.sort(key=lambda pair: (pair[1].is_late, pair[1].saved_s_per_s / terms[pair[0]].memory_bytes))
            self._ranking = valued
            self._ranked_at = now
        return self._ranking

    def _may_evict(self, model: str, worth: ReplicaBenefit, now: float, *, is_urgent: bool) -> bool:
        copy = self.copies[model]
        if copy.stage != "ready":
            return copy.stage == "paused"
        used_at = self._demand.of(model).used_at
        if not is_urgent:
            quiet_s = LAST_COPY_QUIET_S if worth.requests_per_s else QUIET_S
            return now - copy.since >= SETTLE_S and (not worth.is_last or now - used_at >= quiet_s)
        if used_at < copy.since:
            return now - copy.since >= FIRST_REQUEST_S
        return not worth.is_last or now - used_at >= QUIET_S

    # --- credit ----------------------------------------------------------------------------------
    def rent_s_per_s(self, model: str) -> float:
        """What a copy must save to be worth free memory."""
        return RENT_S_PER_S * (1 + self._surroundings.terms[model].memory_bytes / RENT_BYTES)

    def is_late(self, model: str, now: float) -> bool:
        """Whether an application misses its target for lack of a copy."""
        return any(flow.is_late(now) for flow in self._demand.of(model).flows.values())

    def earn(self, model: str, requests: int, saved_s: float, now: float) -> bool:
        """Credit a model with what a copy would have saved some requests; returns whether it has earned one."""
        demand = self._demand.of(model)
        elapsed_s = 0.0 if demand.credited_at == -math.inf else now - demand.credited_at
        demand.credited_at = now
        is_late = self.is_late(model, now)
        discount = LATE_FACTOR if is_late else 1.0
        upkeep_s_per_s = saved_s / max(requests, 1) * REQUESTS_PER_IDLE_MIN / self._surroundings.terms[model].idle_s
        credit_s = demand.credit_s + saved_s - elapsed_s * max(self.rent_s_per_s(model) / discount, upkeep_s_per_s)
        eviction = self.find_room(model, now, is_late=is_late) if credit_s > 0 and saved_s > 0 else None
        if eviction is None:
            demand.is_outbid = credit_s > 0 and saved_s > 0
            demand.credit_s = 0.0
            return False
        credit_s -= elapsed_s * MARGIN * eviction.saved_s_per_s
        demand.is_outbid = credit_s <= 0

        download_s = self._download_bytes(model) / DOWNLOAD_BYTES_PER_S / discount
        needed_s = max(download_s, REQUESTS_MIN * saved_s / requests)
        if not is_late or eviction.saved_s_per_s:  # models that meet their targets cannot take its place again
            needed_s *= 2 ** min(demand.evictions.at(now), EVICTIONS_COUNTED_MAX)
        demand.credit_s = min(max(credit_s, 0.0), needed_s)
        if credit_s < needed_s or self.why_too_costly(model, now):
            return False
        # Referrals come in batches, so a few that coincide can fill the credit without any rise in demand.
        return self._demand.worth(model, now).saved_s_per_s > MARGIN * eviction.saved_s_per_s

    def why_too_costly(self, model: str, now: float) -> str:
        """A metered site downloads a model only once forwarding has cost as many bytes."""
        if not self._surroundings.is_metered:
            return ""
        if self._demand.of(model).forwarded_bytes.at(now) >= self._download_bytes(model):
            return ""
        return "its link is metered, and forwarding has so far cost fewer bytes than the download"

    def _download_bytes(self, model: str) -> int:
        return 0 if self._surroundings.has_files(model) else self._surroundings.terms[model].file_bytes
