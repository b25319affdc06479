"""The routing decision for one request, explained: each site's score, or the reason why it was removed."""

from collections.abc import Collection, Sequence

from agent.foundation.countries import folded
from agent.foundation.errors import NotFound, Refused, Unreachable
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.routing.policy_residency_labels import (
    RequestOrigin,
    applicable_policies,
    application_labels,
    policy_labels,
    require_label,
)
from agent.logic.routing.score import Prediction, predict
from agent.logic.routing.site_eligibility import (
    Eligibility,
    RoutingRequest,
    evaluate_sites,
    is_allowed_in,
    parse_residency,
    resolve,
)
from agent.logic.routing.site_selection import (
    Breaker,
    ModelLateness,
    is_clear_gain,
    is_text_better_away,
    predict_late,
    prefer_site_with_prefix,
    spared_sites,
)
from agent.logic.routing.text_length import TextLength
from agent.logic.routing.view import View
from agent.logic.serving.token_authentication import LOCAL
from agent.wire.answers.routing import CandidateSite, RemovedSite, RouteExplanation
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import (
    FailingModel,
    KnownModel,
    LastTextRequest,
    PeerHealth,
    PeerLoad,
    PeerModelLateness,
)

REMOVED_IN_TEXT_MAX = 5
"""Sites named in an error message; ``atoll route explain`` lists all."""


class SiteExplanation(Struct):
    """A site that may answer, and its place in the order."""

    eligibility: Eligibility
    prediction: Prediction
    breaker: Breaker = "closed"
    rest_s: float = 0.0
    """Seconds for which the site is tried only after all others."""


class Explanation(Struct):
    """The routing decision for one request."""

    model: KnownModel
    residency: tuple[str, ...]
    policies: tuple[str, ...]
    """Policies that restrict the jurisdictions for this request."""
    chosen: str
    """Name of the site that is tried first; empty if no site may answer."""
    candidates: tuple[SiteExplanation, ...]
    """Allowed sites in the order in which they are tried."""
    removed: tuple[Eligibility, ...]
    text: TextLength | None = None
    """Length of the last request to a language model, to which the decision applies; None for other models."""
    loads_in: tuple[str, ...] = ()
    """If no copy may answer: the jurisdictions whose sites would be asked to load one while the request waits."""

    def as_dict(self) -> RouteExplanation:
        """Return the JSON form of the admin API and ``atoll route explain --json``."""
        known = {} if self.text is None else self.text.known
        return RouteExplanation(
            model=self.model.name,
            version=self.model.version,
            model_residency=list(self.model.residency),
            request_residency=list(self.residency),
            policies=list(self.policies),
            chosen=self.chosen,
            loads_in=[*map(folded, self.loads_in)],
            prompt_tokens=None if self.text is None else self.text.prompt,
            answer_tokens=None if self.text is None else self.text.answer,
            candidates=[_describe_candidate(site, known.get(site.eligibility.site, 0)) for site in self.candidates],
            removed=[_describe_removed(site) for site in self.removed],
        )


def explain(
    view: View,
    model: str,
    *,
    version: str | None = None,
    residency: Sequence[str] = (),
    is_worker_up: bool = True,
    local_wait_ms: float = 0.0,
    peers: Sequence[PeerHealth] = (),
    pairs: Sequence[PeerModelLateness] = (),
    own_queues: Collection[bytes] = (),
    texts: Sequence[LastTextRequest] = (),
    loads: Sequence[PeerLoad] = (),
    own_waits: Sequence[tuple[bytes, int]] = (),
    failing: Sequence[FailingModel] = (),
    application: str = LOCAL,
    entry: ApplicationEntry | None = None,
) -> Explanation:
    """Explain how a request made now would be routed; among near-equal sites the real choice is random.

    ``peers``, ``pairs``, ``loads`` and ``failing``: what the gateway has learned; see ``Traffic``.
    ``own_queues``: models here that have processes of their own, whose run times include the wait or have it in
    ``own_waits``.
    ``texts``: the last request to each language model. The next one is assumed to be like it.
    ``entry``: that of the application.

    Raises:
        NotFound: no such model or version.
        UsageError: ``residency`` holds something that is not a jurisdiction.
        Refused: a policy requires a residency label.
    """
    known = resolve(view, model, version)
    label = parse_residency(",".join(residency)) if residency else ()
    origin = RequestOrigin(view.jurisdiction, application)
    policies = applicable_policies(view.policies, view.groups, known.name, origin, view.list_bases(known.name))
    require_label(policies, label)
    bounds = policy_labels(policies) + application_labels(entry)
    obstacles = {peer.site: peer.obstacle for peer in peers}
    text = _text(known, texts)
    request = RoutingRequest(known, label, bounds=bounds, text=text)
    if known.queue_key in own_queues:
        is_worker_up, local_wait_ms = True, dict(own_waits).get(known.queue_key, 0) / 1000
    sites = evaluate_sites(view, request, is_worker_up=is_worker_up, obstacles=obstacles)
    is_out_of_reach = not any(site.is_better_than_stand_in for site in sites)
    if version is None and (stand_in := view.stand_in(model)) and is_out_of_reach:
        known, is_worker_up = stand_in, is_worker_up or stand_in.queue_key in own_queues
        request = RoutingRequest(known, label, bounds=bounds, text=text)
        sites = evaluate_sites(view, request, is_worker_up=is_worker_up, obstacles=obstacles)
    peer_states = _peer_states(known, peers, failing)
    late = {pair.site: pair for pair in pairs if pair.key == known.key}
    heard = _loads_by_site(known, loads)
    candidates = [
        _candidate(site, local_wait_ms, peer_states.get(site.site), late.get(site.site), heard.get(site.site))
        for site in sites
        if not site.removed
    ]
    found = _in_order_of_choice(candidates, has_text=text is not None, is_draining=view.is_draining)
    loads_in = () if found or known.is_unplaced else known.loads_in
    return Explanation(
        model=known,
        residency=label,
        policies=tuple(bound.policy for bound in bounds),
        chosen=found[0].eligibility.name if found else "",
        candidates=tuple(found),
        removed=tuple(site for site in sites if site.removed),
        text=text,
        loads_in=tuple(place for place in loads_in if is_allowed_in(view, place, request)),
    )


def _peer_states(
    model: KnownModel, peers: Sequence[PeerHealth], failing: Sequence[FailingModel]
) -> dict[SiteId, PeerHealth]:
    """Return the state of each peer; where the model is set aside, the breaker counts as open."""
    states = {peer.site: peer for peer in peers}
    for copy in failing:
        if copy.key == model.key and copy.rest_s:
            states[copy.site] = PeerHealth(copy.site, "open", copy.rest_s)
    return states


def _loads_by_site(model: KnownModel, loads: Sequence[PeerLoad]) -> dict[SiteId, PeerLoad]:
    """Return the load of the model at each site, or else that of the whole site."""
    of_sites = {load.site: load for load in loads if not load.key}
    of_model = {load.site: load for load in loads if load.key == model.queue_key}
    return of_sites | of_model


def _in_order_of_choice(
    candidates: Sequence[SiteExplanation], *, has_text: bool, is_draining: bool
) -> list[SiteExplanation]:
    found = sorted(candidates, key=lambda site: (site.rest_s > 0, site.prediction.total_ms, site.eligibility.site))
    if has_text:
        found = _with_best_for_text(found)
    spared = spared_sites([site.eligibility for site in found if not site.rest_s])
    found.sort(key=lambda site: (site.rest_s > 0, site.eligibility.site in spared))
    here = next((at for at, site in enumerate(found) if site.eligibility.is_local), None)
    if is_draining:  # as ``Forwarding.is_better``
        found.sort(key=lambda site: (not _relieves_drained_site(site), not site.eligibility.is_local))
    elif here and not _is_forwarded(found[here], found[0]):
        found.insert(0, found.pop(here))
    return found


def _metered_note(site: Eligibility) -> str:
    return "metered: asked only if no other site can" if site.remote and site.remote.pays_for_traffic else ""


def _text(model: KnownModel, texts: Sequence[LastTextRequest]) -> TextLength | None:
    if not model.kind.takes_text:
        return None
    last = next((text for text in texts if text.key == model.key), None)
    if last is None:
        return TextLength()
    return TextLength(last.prompt, last.answer, dict(last.known), last.load_us, frozenset(last.loaded))


def _with_best_for_text(found: Sequence[SiteExplanation]) -> list[SiteExplanation]:
    """Move to the front the other site that a text request would go to (as ``SiteLatency.order``)."""
    by_site = {explanation.eligibility.site: explanation for explanation in found}
    others = [
        (explanation.eligibility, explanation.prediction)
        for explanation in found
        if not (explanation.eligibility.is_local or explanation.rest_s)
    ]
    prefer_site_with_prefix(others)
    best = [by_site[site.site] for site, _ in others[:1]]
    return best + [explanation for explanation in found if explanation not in best]


def _candidate(
    site: Eligibility,
    local_wait_ms: float,
    peer: PeerHealth | None,
    late: PeerModelLateness | None,
    heard: PeerLoad | None,
) -> SiteExplanation:
    prediction = (
        predict(site, local_wait_ms=local_wait_ms, in_flight=0, heard=heard)
        if late is None
        else predict_late(site, 0, ModelLateness(late.late_ms, late.service_ms, late.runs), late.weight, heard)
    )
    if peer is None:
        return SiteExplanation(site, prediction)
    return SiteExplanation(site, prediction, peer.breaker, peer.rest_s)


def _relieves_drained_site(site: SiteExplanation) -> bool:
    remote = site.eligibility.remote
    return remote is not None and not remote.is_metered and site.breaker == "closed" and not site.rest_s


def _is_forwarded(home: SiteExplanation, best: SiteExplanation) -> bool:
    """Whether the request leaves this site although it could answer (as ``Forwarding.is_better``)."""
    if best.breaker != "closed" or best.rest_s:
        return False
    if home.rest_s:
        return True
    if home.eligibility.wait_us is not None:
        return is_text_better_away((home.eligibility, home.prediction), (best.eligibility, best.prediction))
    is_waiting = home.prediction.queue_ms > 0
    return is_waiting and is_clear_gain(home.prediction.total_ms, best.prediction.total_ms)


def removal_reasons(sites: Sequence[Eligibility], unlisted: int = 0) -> str:
    """List why each site was removed, for an error message; the most informative reasons first."""
    removed = [site for site in sites if site.removed]
    removed.sort(key=lambda site: (site.removed.ground == "absent", not site.is_local))
    parts = [f"{site.name}: {site.removed.reason}" for site in removed[:REMOVED_IN_TEXT_MAX]]
    more = len(removed) + unlisted - len(parts)
    return "; ".join(parts) + (f"; and {more} more" if more > 0 else "")


def no_site_error(
    model: KnownModel,
    sites: Sequence[Eligibility],
    unlisted: int = 0,
    *,
    down_in: Sequence[str] = (),
    is_served: bool = True,
) -> NotFound | Refused | Unreachable:
    """Return the error for a request that no site can answer.

    ``NotFound`` if the model was unloaded here or the version was replaced, ``Refused`` if a label or policy
    forbids every site, ``Unreachable`` if a later try may succeed. ``unlisted``: number of further sites, which were
    removed on the same grounds as some of ``sites``. ``down_in``: allowed jurisdictions in which a site should serve
    the model but does not. ``is_served``: whether any site serves it, allowed or not.
    """
    grounds = {site.removed.ground for site in sites}
    what = f"no site can answer for {model.name!r} version {model.version!r}"
    is_absent = "absent" in grounds and grounds <= {"absent", "policy"}
    if is_absent and not (model.is_default or down_in):
        return NotFound(
            what,
            why="the version was replaced or removed, or is not rolled out yet, or the model is not deployed",
            mend="name a version that POST /v2/repository/index lists as ready, or none if the model is deployed;"
            f" `atoll model deploy {model.name}:{model.version}` serves this one",
        )
    if is_absent and model.kind.needs_upstream and (down_in or not is_served):
        # A site withdraws the model while its upstream does not answer, and others do not hear why.
        return Unreachable(
            what,
            why="its upstream model server is down or lacks the model, or no site with that upstream is running",
            mend="try again later; atoll status at a site with that upstream says why",
        )
    if "unloaded" in grounds and "temporary" not in grounds:
        return NotFound(what, why=removal_reasons(sites, unlisted))
    why = removal_reasons(sites, unlisted)
    is_outage = bool(down_in) or (is_absent and not is_served)
    if "policy" in grounds and "temporary" not in grounds and not is_outage:
        return Refused(what, why=why)
    if down_in:
        why = f"a site in {', '.join(map(folded, down_in))} that served it is down or has withdrawn it; {why}"
    mend = "try again later"
    if is_outage or grounds == {"absent"}:
        mend += "; atoll members shows which sites are down"
    return Unreachable(what, why=why, mend=mend)


def _describe_candidate(candidate: SiteExplanation, known_tokens: int) -> CandidateSite:
    site, prediction = candidate.eligibility, candidate.prediction
    return CandidateSite(
        site=short(site.site),
        name=site.name,
        is_local=site.is_local,
        jurisdiction=folded(site.jurisdiction),
        predicted_ms=round(prediction.total_ms, 3),
        rtt_ms=round(prediction.rtt_ms, 3),
        queue_ms=round(prediction.queue_ms, 3),
        service_ms=round(prediction.service_ms, 3),
        penalty_ms=round(prediction.penalty_ms, 3),
        known_tokens=known_tokens,
        breaker=candidate.breaker,
        held=f"asked last for {candidate.rest_s:.1f} s" if candidate.rest_s else _metered_note(site),
    )


def _describe_removed(site: Eligibility) -> RemovedSite:
    return RemovedSite(
        site=short(site.site),
        name=site.name,
        is_local=site.is_local,
        jurisdiction=folded(site.jurisdiction),
        removed_by=site.removed.reason,
    )
