"""One site's decisions on the models that follow demand, as one pure machine.

The site is a cache. It counts its ``demand``, and its ``cache`` says which model has earned a copy and which must go.
Four conversations connect the sites:

- ``referrals``: demand that a site does not meet itself adds up at a nearby site, usually its hub.
- ``claims``: a model's coordinator counts its copies (``replica_count``), so that they stay within ``replicas_max``.
- ``searches``: a copy that is needed at once is offered to one site after the other.
- ``replica_handback``: a small site hands a copy that must exist somewhere back to a larger one.

No site can be told to take a model. Each applies its own rules, which ``environment`` brings in.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from typing import Final, assert_never

from agent.features.demand.logic.cache import Replica, ReplicaCache
from agent.features.demand.logic.claims import Claims
from agent.features.demand.logic.demand import Demand
from agent.features.demand.logic.environment import Environment
from agent.features.demand.logic.events import Answered, Called, Effect, Event, Respond, Send
from agent.features.demand.logic.referrals import Referrals
from agent.features.demand.logic.replica_count import ReplicaCount
from agent.features.demand.logic.replica_handback import ReplicaHandback
from agent.features.demand.logic.searches import Searches
from agent.foundation.ids import SiteId
from agent.foundation.state_machine_interface import NEVER, Woke
from agent.wire.placement_messages import (
    REASON_CHARS_MAX,
    Claim,
    ClaimVerdicts,
    DemandCounted,
    DemandReferred,
    ModelsDeclined,
    PlacementCall,
    PlacementReply,
    ReplicaClaims,
    ReplicaReply,
    ReplicaRequest,
    Verdict,
)

DECIDE_EVERY_S: Final = 2.0
REJOIN_S: Final = 5.0
"""After its start, a site needs this time to hear which copies exist."""
MEMORY_IN_USE: Final = "models that are in use fill its memory"
_FULL: Final = ReplicaReply("full", "replicas_max is reached by replicas that cannot get this request")
_CHECK_ANSWERS: Final[dict[Verdict | None, ReplicaReply]] = {
    "yes": ReplicaReply("accepted"),
    "wait": ReplicaReply("accepted"),
    "no": _FULL,
    None: ReplicaReply("later", "it is asking the model's coordinator"),
}


class DemandPlacement:
    """The machine (``Machine[Event, Effect]``)."""

    def __init__(self, surroundings: Environment, now: float) -> None:
        self._surroundings = surroundings
        self._effects: deque[Effect] = deque()
        emit = self._effects.append
        self.demand = Demand(surroundings)
        self.cache = ReplicaCache(surroundings, self.demand, emit)
        self.claims = Claims(surroundings, self.demand, self.cache, emit)
        self.searches = Searches(surroundings, self._count_of, emit)
        self._referrals = Referrals(surroundings, self.demand, self.cache, emit)
        self._returns = ReplicaHandback(surroundings, self.cache, emit)
        self._counts: defaultdict[str, ReplicaCount] = defaultdict(lambda: ReplicaCount(surroundings.allows))
        self._earnings: dict[str, tuple[int, float]] = {}
        """Since the last decision, by model: the requests that a copy would have answered, and the seconds saved."""
        self._decide_at = now
        self._rejoined_at = now + REJOIN_S

    def adopt(self, models: Iterable[str], now: float) -> None:
        """Keep models that the site has served before its restart, or before they began to follow demand."""
        for model in models:
            self.cache.copies.setdefault(model, Replica("it was served here before", "arriving", now))

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle one event."""
        self.cache.follow_site(now)
        match event:
            case DemandCounted():
                self._counted(event, now)
            case Called(call, sender, message):
                self._effects.append(Respond(call, self._answer(sender, message, now)))
            case Answered(sent, reply):
                self._answered(sent, reply, now)
            case Woke():
                if now >= self._decide_at:
                    self._decide(now)
            case _:
                assert_never(event)
        return self._take_effects(now)

    def wake_at(self) -> float:
        """When the next decision or call is due."""
        has_models = self._surroundings.terms or self.cache.copies
        return min(self._decide_at if has_models else NEVER, self.searches.wake_at())

    def _take_effects(self, now: float) -> list[Effect]:
        """Return the effects, after answering the calls that this site makes to itself."""
        effects: list[Effect] = []
        while True:
            self.searches.ask_due(now)
            self.claims.flush()
            if not self._effects:
                return effects
            while self._effects:
                effect = self._effects.popleft()
                if isinstance(effect, Send) and effect.site == self._surroundings.me:
                    self._answered(effect, self._answer(effect.site, effect.message, now), now)
                else:
                    effects.append(effect)

    # --- own demand ------------------------------------------------------------------------------
    def _counted(self, counted: DemandCounted, now: float) -> None:
        surroundings = self._surroundings
        for counts in counted.rows:
            model = counts.model
            if model not in surroundings.terms:
                continue
            self.demand.count(counts, counted.span_s, now)
            self._referrals.count(counts, counted.span_s, now)
            if counts.is_awaited or counts.is_checked:
                self.searches.note_awaited(model, counts.label, now, is_check=not counts.is_awaited)
            if counts.own and model not in self.cache.copies and surroundings.allows(counts.label, surroundings.me):
                self._note_earning(model, counts.own, self.demand.saving_s(model, counts.label, now))

    def _note_earning(self, model: str, requests: int, saving_s: float) -> None:
        requests_before, saved_s = self._earnings.get(model, (0, 0.0))
        self._earnings[model] = requests_before + requests, saved_s + requests * saving_s

    def _decide(self, now: float) -> None:
        surroundings = self._surroundings
        terms = surroundings.terms
        self._decide_at = now + DECIDE_EVERY_S
        for known in (self.demand.models, self._counts, self._earnings, self.searches.failures):
            for model in [model for model in known if model not in terms]:
                del known[model]
        for model in [model for model, count in self._counts.items() if count.has_promises]:
            self._count_of(model, now)  # or a copy that has come and gone would still count as promised
        self.cache.tidy(now)

        earned = [
            model
            for model, (requests, saved_s) in self._earnings.items()
            if model not in self.cache.copies
            and not surroundings.why_unable(model)
            and self.cache.earn(model, requests, saved_s, now)
        ]
        self._claim_best(earned, now)
        self._earnings.clear()
        self.claims.renew(now)
        self._referrals.send_due(now)
        if now >= self._rejoined_at:
            self.searches.check_coordinated(now)
            self._returns.offer_due(now)

    def _claim_best(self, earned: list[str], now: float) -> None:
        """Claim all that fit into free memory, and one more: each has been compared with the same victims."""
        terms = self._surroundings.terms

        def usefulness(model: str) -> tuple[bool, float]:
            return self.cache.is_late(model, now), self._earnings[model][1] / terms[model].memory_bytes

        free_bytes = max(self.cache.free_bytes, 0)
        is_first = True
        for model in sorted(earned, key=usefulness, reverse=True):
            if is_first or terms[model].memory_bytes <= free_bytes:
                if not self.claims.is_refused(model, now):  # else it would keep all others waiting
                    free_bytes -= terms[model].memory_bytes
                    is_first = False
                self.claims.claim_earned(model, now)

    # --- calls -----------------------------------------------------------------------------------
    def _answer(self, sender: SiteId, message: PlacementCall, now: float) -> PlacementReply:
        match message:
            case DemandReferred():
                return self._take_referrals(sender, message, now)
            case ReplicaRequest():
                return self._consider(sender, message, now)
            case ReplicaClaims(claims):
                return ClaimVerdicts(tuple(self._judge(sender, claim, now) for claim in claims))
            case _:
                assert_never(message)

    def _answered(self, sent: Send, reply: object, now: float) -> None:
        match sent.message:
            case DemandReferred():
                self._referrals.answered(sent.site, sent.message, reply, now)
            case ReplicaRequest() if sent.message.is_returned:
                self._returns.answered(sent.site, sent.message, reply)
            case ReplicaRequest():
                self.searches.answered(sent, reply, now)
            case ReplicaClaims():
                self.claims.answered(sent.message, reply, now)
            case _:
                assert_never(sent.message)

    def _take_referrals(self, sender: SiteId, message: DemandReferred, now: float) -> ModelsDeclined:
        surroundings = self._surroundings
        declined = []
        for referral in message.referrals:
            model = referral.model
            if model not in surroundings.terms or not surroundings.allows(referral.label, surroundings.me):
                declined.append(model)
                continue
            self.demand.count_referral(sender, referral, now)
            if surroundings.why_unable(model) or (model not in self.cache.copies and self.cache.why_too_large(model)):
                declined.append(model)
            elif model not in self.cache.copies:
                self._note_earning(model, referral.requests, referral.saving_s)
                if self.demand.of(model).is_outbid:
                    self._referrals.pass_on(referral, now)
        return ModelsDeclined(tuple(declined))

    def _consider(self, sender: SiteId, wanted: ReplicaRequest, now: float) -> ReplicaReply:
        surroundings = self._surroundings
        model = wanted.model
        if model not in surroundings.terms:
            return ReplicaReply("later", "the deployment has not arrived")
        if reason := surroundings.why_unable(model) or (surroundings.why_doubtful(model) if wanted.is_check else ""):
            return ReplicaReply("never", reason[:REASON_CHARS_MAX])
        if (copy := self.cache.copies.get(model)) is not None:
            return ReplicaReply("accepted", is_ready=copy.stage == "ready")
        return self._consider_new(sender, wanted, now)

    def _consider_new(self, sender: SiteId, wanted: ReplicaRequest, now: float) -> ReplicaReply:
        model = wanted.model
        too_large = self.cache.why_too_large(model)
        if too_large and (wanted.is_returned or not self._returns.can_make_room(model, now)):
            return ReplicaReply("never", too_large)
        if wanted.is_check:
            return _CHECK_ANSWERS[self.claims.check(model, now)]
        if too_large:
            self._returns.note_crowded(now)
            return ReplicaReply("later", "another site is taking over the replicas that fill its memory")
        return self._claim_wanted(sender, wanted, now)

    def _claim_wanted(self, sender: SiteId, wanted: ReplicaRequest, now: float) -> ReplicaReply:
        model = wanted.model
        if self.claims.is_wish_refused(wanted, now):
            return _FULL
        eviction = self.cache.find_room(model, now, is_urgent=True)
        if eviction is None and wanted.is_overdue:
            eviction = self.cache.find_turn(model, now)
        if eviction is None or (eviction.models and not wanted.may_evict):
            return ReplicaReply("later", MEMORY_IN_USE)
        self.claims.claim_wanted(sender, wanted, now)
        return ReplicaReply("accepted")

    def _judge(self, sender: SiteId, claim: Claim, now: float) -> Verdict:
        if claim.model not in self._surroundings.terms:
            return "wait"
        return self._count_of(claim.model, now).judge(sender, claim, now)

    def _count_of(self, model: str, now: float) -> ReplicaCount:
        count = self._counts[model]
        count.follow(self._surroundings.holders(model), self._surroundings.terms[model].replicas_max, now)
        return count
