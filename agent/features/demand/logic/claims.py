"""A site's claims to copies: it asks the coordinator before it takes one, and says what its copies are worth."""

import math
from collections import defaultdict
from dataclasses import dataclass, replace
from typing import Final

from agent.features.demand.logic.cache import ReplicaCache
from agent.features.demand.logic.demand import START_S, Demand
from agent.features.demand.logic.environment import Environment
from agent.features.demand.logic.events import Emit, Send
from agent.foundation.ids import SiteId
from agent.wire.placement_messages import (
    AMOUNT_MAX,
    ROWS_MAX,
    Claim,
    ClaimVerdicts,
    ReplicaClaims,
    ReplicaRequest,
    Verdict,
)

AGAIN_S: Final = 3.0
"""Least time between two claims for one model, unless a request waits."""
AGAIN_S_MAX: Final = 20.0
PATIENCE_SHARE: Final = 0.1
"""A site that keeps being refused waits for this share of that time, up to ``AGAIN_S_MAX``."""
REFRESH_S: Final = 300.0
"""A coordinator that has restarted hears again what each copy is worth within this time."""
CHANGE_FACTOR: Final = 1.2
"""A greater change of a copy's worth is told at once."""
FOUND_S: Final = 6.0
"""Time for other sites to hear of a new copy, and to send it some requests."""
REFUSAL_S: Final = 10.0
"""For so long, a refusal also stands for a request that waits."""


@dataclass(slots=True)
class _Sent:
    claim: Claim
    coordinator: SiteId
    at: float
    wanted: ReplicaRequest | None
    refused_since: float
    verdict: Verdict | None = None
    has_arrived: bool = False


class Claims:
    """The last claim for each model."""

    def __init__(self, surroundings: Environment, demand: Demand, cache: ReplicaCache, emit: Emit) -> None:
        self._surroundings = surroundings
        self._demand = demand
        self._cache = cache
        self._emit = emit
        self._sent: dict[str, _Sent] = {}
        self._checks: dict[str, tuple[Verdict | None, float]] = {}
        self._outbox: defaultdict[SiteId, list[Claim]] = defaultdict(list)

    def claim_earned(self, model: str, now: float) -> None:
        """Claim a copy that its demand has earned."""
        if (sent := self._sent.get(model)) is not None:
            pause_s = min(max(AGAIN_S, PATIENCE_SHARE * (now - sent.refused_since)), AGAIN_S_MAX)
            if sent.verdict is None or now < sent.at + pause_s:
                return
        self._send(self._describe(model, now), None, now)

    def claim_wanted(self, sender: SiteId, wanted: ReplicaRequest, now: float) -> None:
        """Claim a copy that a site has asked for."""
        sent = self._sent.get(wanted.model)
        if sent is not None and sent.verdict is None:
            return
        claim = self._describe(wanted.model, now)
        if wanted.is_awaited:  # which is worth more than any copy that is idle
            claim = replace(claim, stage="awaited", requests_per_s=1.0, saving_s=START_S, nearest=None)
        self._send(replace(claim, replaces=sender) if wanted.is_returned else claim, wanted, now)

    def check(self, model: str, now: float) -> Verdict | None:
        """Whether a request that waits would get a copy here; None while the coordinator is being asked."""
        surroundings = self._surroundings
        if len(surroundings.holders(model)) < surroundings.terms[model].replicas_max:
            return "yes"
        self._checks = {other: check for other, check in self._checks.items() if now < check[1] + AGAIN_S}
        if model not in self._checks:
            self._checks[model] = None, now
            self._outbox[surroundings.coordinator(model)].append(Claim(model, "checked", 1.0, START_S))
        return self._checks[model][0]

    def renew(self, now: float) -> None:
        """Repeat the claims that a coordinator needs: for copies on their way, and if the model may have no more."""
        surroundings = self._surroundings
        for model in [model for model in self._sent if model not in surroundings.terms]:
            if self._sent[model].verdict is not None:
                del self._sent[model]
        for model in list(self._sent):
            self._drop_if_void(model, now)
        for model, copy in self._cache.copies.items():
            sent = self._sent.get(model)
            if sent is not None and (sent.verdict is None or now < sent.at + AGAIN_S):
                continue
            surplus = len(surroundings.holders(model)) - surroundings.terms[model].replicas_max
            if copy.stage == "arriving":
                self._send(replace(self._describe(model, now), stage="arriving"), None, now)
            elif copy.stage == "ready" and surplus >= 0:
                claim = replace(self._describe(model, now), stage="ready")
                if (
                    sent is None
                    or (surplus and not (claim.is_pinned or claim.is_new))
                    or self._is_news(claim, sent, now)
                ):
                    self._send(claim, None, now)

    def flush(self) -> None:
        """Send the new claims."""
        for coordinator, claims in self._outbox.items():
            for first in range(0, len(claims), ROWS_MAX):
                self._emit(Send(coordinator, ReplicaClaims(tuple(claims[first : first + ROWS_MAX]))))
        self._outbox.clear()

    def is_refused(self, model: str, now: float) -> bool:
        """Whether the coordinator has lately said that the model's copies are of more use elsewhere."""
        sent = self._sent.get(model)
        return sent is not None and sent.verdict == "no" and now < sent.at + 2 * AGAIN_S_MAX

    def is_wish_refused(self, wanted: ReplicaRequest, now: float) -> bool:
        """Whether it has lately refused a copy that was wanted for the same reason."""
        if not self.is_refused(wanted.model, now):
            return False
        sent = self._sent[wanted.model]
        if wanted.is_returned:
            return sent.claim.replaces is not None
        return sent.claim.stage == "awaited" and now < sent.at + REFUSAL_S

    def answered(self, call: ReplicaClaims, reply: object, now: float) -> None:
        """Act on the verdicts."""
        verdicts = reply.verdicts if isinstance(reply, ClaimVerdicts) else ()
        for index, claim in enumerate(call.claims):
            model = claim.model
            if claim.stage == "checked":  # a silent coordinator stops no request
                self._checks[model] = verdicts[index] if index < len(verdicts) else "yes", now
                continue
            if model not in self._surroundings.terms:
                del self._sent[model]
                continue
            sent = self._sent[model]
            sent.verdict = verdicts[index] if index < len(verdicts) else self._judge_alone(claim)
            sent.refused_since = math.inf if sent.verdict == "yes" else min(sent.refused_since, now)
            if model not in self._cache.copies:
                if sent.verdict == "yes" and claim.stage in ("wanted", "awaited"):
                    self._take(model, sent.wanted, now)
                    self._drop_if_void(model, now)
            elif sent.verdict == "no" and claim.stage == "ready" and not self._surroundings.why_pinned(model):
                self._cache.evict(model, "replicas_max is reached, and the other replicas are of more use", now)

    def _drop_if_void(self, model: str, now: float) -> None:
        """Give back a granted claim whose copy has found no room or cannot come, so that another site may have it."""
        sent = self._sent[model]
        if sent.verdict != "yes" or sent.has_arrived or sent.claim.stage in ("ready", "dropped"):
            return
        copy = self._cache.copies.get(model)
        if copy is None or copy.stage in ("paused", "blocked"):
            self._send(Claim(model, "dropped"), None, now)
        else:
            sent.has_arrived = copy.stage == "ready"

    def _judge_alone(self, claim: Claim) -> Verdict:
        """A silent coordinator stops nothing. Any surplus is given up once it answers again."""
        surroundings = self._surroundings
        is_below = len(surroundings.holders(claim.model)) < surroundings.terms[claim.model].replicas_max
        return "yes" if is_below or claim.stage == "awaited" else "wait"

    def _take(self, model: str, wanted: ReplicaRequest | None, now: float) -> None:
        cache = self._cache
        eviction = cache.find_room(model, now, is_late=cache.is_late(model, now), is_urgent=wanted is not None)
        if eviction is None and wanted is not None and wanted.is_overdue:
            eviction = cache.find_turn(model, now)
        if eviction is None or self._surroundings.why_unable(model):
            return
        if wanted is None:
            cache.take(model, "it serves requests sooner", eviction, now)
        elif wanted.may_evict or not eviction.models:
            reason = "a request has waited for it" if wanted.is_awaited else "replicas_min has asked for it"
            cache.take(model, "another site has handed it back" if wanted.is_returned else reason, eviction, now)

    def _describe(self, model: str, now: float) -> Claim:
        surroundings = self._surroundings
        worth = self._demand.worth(model, now, told_to=surroundings.coordinator(model))
        nearest = surroundings.nearest_copy(model, ())
        return Claim(
            model,
            "wanted",
            min(worth.requests_per_s, AMOUNT_MAX),
            min(max(worth.saving_s, 0.0), AMOUNT_MAX),
            worth.is_late,
            bool(surroundings.why_pinned(model)),
            None if nearest is None else nearest.site,
            self._demand.list_sole_labels(model, now),
            is_new=self._is_unmeasured(model, now),
        )

    def _is_unmeasured(self, model: str, now: float) -> bool:
        """A copy seems useless until other sites' requests have found it, and would be replaced at once."""
        copy = self._cache.copies.get(model)
        return copy is None or copy.stage != "ready" or now - copy.since < FOUND_S + self._demand.span_s

    def _is_news(self, claim: Claim, sent: _Sent, now: float) -> bool:
        before = sent.claim
        if now >= sent.at + REFRESH_S or sent.coordinator != self._surroundings.coordinator(claim.model):
            return True
        if (claim.stage, claim.is_late, claim.is_pinned) != (before.stage, before.is_late, before.is_pinned):
            return True
        if (claim.sole_for, claim.is_new) != (before.sole_for, before.is_new):
            return True
        lower, higher = sorted(told.requests_per_s * told.saving_s for told in (before, claim))
        return higher > CHANGE_FACTOR * lower + self._cache.rent_s_per_s(claim.model)

    def _send(self, claim: Claim, wanted: ReplicaRequest | None, now: float) -> None:
        coordinator = self._surroundings.coordinator(claim.model)
        before = self._sent.get(claim.model)
        refused_since = math.inf
        if before is not None and now < before.at + 2 * AGAIN_S_MAX:
            refused_since = before.refused_since
        self._sent[claim.model] = _Sent(claim, coordinator, now, wanted, refused_since)
        self._outbox[coordinator].append(claim)
