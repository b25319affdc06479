"""Chooses the other sites for a request, at a cost that does not depend on the size of the cluster.

Labels and policies select sites from the index, which yields them by round trip plus run time. ``SiteLatency.order``
reads that list only as far as a site can still be the best, so sites that are unreachable, full or slow are passed over
however many they are.

Pure: time (monotonic seconds) and randomness are passed in.
"""

from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import chain, islice
from typing import Final

from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.logic.routing.explain import REMOVED_IN_TEXT_MAX, no_site_error
from agent.logic.routing.health_check_schedule import HealthCheckSchedule
from agent.logic.routing.loaded_adapters import LoadedAdapters
from agent.logic.routing.policy_residency_labels import PolicyLabel
from agent.logic.routing.remote_run_times import SITES_MAX, RemoteRunTimes
from agent.logic.routing.score import Prediction
from agent.logic.routing.shown_reasons import hide_details
from agent.logic.routing.site_eligibility import (
    HOPS_MAX,
    Eligibility,
    RoutingRequest,
    as_last_holder,
    evaluate_local,
    evaluate_remote,
    has_own_copy,
    is_allowed_in,
)
from agent.logic.routing.site_index import SiteIndex
from agent.logic.routing.site_selection import FEW, SiteLatency
from agent.logic.routing.view import View
from agent.logic.routing.wait_poll_schedule import POLLED, WaitPollSchedule
from agent.wire.gateway_control_messages import GOSSIPED_LOAD_SITES_MAX, KnownModel, RemoteSite, ViewChange

CACHED_MAX: Final = 256
"""Labels and rankings that are kept; callers may invent labels, and a ranking takes only tens of microseconds."""
MODELS_MAX: Final = 512
"""Models whose run times at other sites are kept; for any other, the next answer brings them again."""
WATCHED: Final = 2
"""Candidates of a request that get health checks: the site that gets the request, and the site that would take over."""
RECONNECT_S: Final = 5.0
"""Time for a guest to return to its homes; they close its connections when the issuer of a former certificate goes."""
RESTART_S: Final = 30.0
"""For so long, a site that restarts is expected to come back with its models."""

_Labels = tuple[tuple[str, ...], tuple[str, ...], tuple[PolicyLabel, ...]]
"""The labels of the model, of the request, and of the policies."""


class _Ranking:
    """The sites for one model and its labels, as far as any request has read them."""

    def __init__(self, sites: Iterator[RemoteSite], request: RoutingRequest) -> None:
        self._rest, self._read = sites, list[RemoteSite]()
        self._request = RoutingRequest(request.model, request.residency, bounds=request.bounds)
        self._evaluated: dict[SiteId, Eligibility] = {}
        self._is_read = False

    def __iter__(self) -> Iterator[RemoteSite]:
        return iter(self._read) if self._is_read else self._read_on()

    def _read_on(self) -> Iterator[RemoteSite]:
        yield from self._read
        for remote in self._rest:
            self._read.append(remote)
            yield remote
        self._is_read = True

    def evaluated(self, view: View, remote: RemoteSite) -> Eligibility:
        """Check the site by the same rules as ``explain``; the index only proposes it."""
        if (found := self._evaluated.get(remote.site)) is None:
            found = self._evaluated[remote.site] = evaluate_remote(view, self._request, remote)
        return found


class Router:
    """One gateway's view, and what it has learned about other sites."""

    def __init__(self, rng: Rng) -> None:
        """Start with an empty view."""
        self.view = View(ViewChange(SiteId(bytes(32)), "", "", is_draining=False))
        self.latency = SiteLatency(rng, self.view.queue_key)
        self.adapters = LoadedAdapters()
        self.checks = HealthCheckSchedule(self.view.sites, rng, self._is_expected)
        self.polls = WaitPollSchedule()
        self.run_times: dict[bytes, RemoteRunTimes] = {}
        self._index = SiteIndex(rng.random())
        self._allowed: dict[_Labels, dict[str, bool]] = {}
        """Whether labels allow a jurisdiction."""
        self._rankings: dict[tuple[bytes, _Labels, bool], _Ranking] = {}
        self._restarting: dict[SiteId, tuple[RemoteSite, float]] = {}
        """Sites as they were before they stopped, and until when they are expected back."""
        self._expected: dict[bytes, list[tuple[RemoteSite, float]]] = {}
        """Those of them that served a model; waiting requests ask often, and a hub has hundreds of guests."""

    def apply(self, change: ViewChange, now_s: float) -> None:
        """Take a change of the view."""
        if change.groups != self.view.groups:
            self._allowed.clear()
        self._rankings.clear()
        self._restarting = {site: entry for site, entry in self._restarting.items() if now_s < entry[1]}
        self._expected.clear()
        for site in change.sites_restarting:
            self._expect(site, now_s + RESTART_S)
        self.view.apply(change)
        for site in change.sites_gone:
            self._index.remove(site)
            self.checks.forget(site)
        for remote in change.sites:
            self._index.put(remote)
            self.checks.changed(remote, now_s)

    def _expect(self, site: SiteId, until: float) -> None:
        """Expect a restarting site back, and its guests, which may be out of reach without it."""
        if (before := self.view.sites.get(site)) is None:
            return
        guests = () if before.homes else (guest for guest in self.view.sites.values() if site in guest.homes)
        for remote in (before, *guests):
            if not remote.is_draining:
                self._restarting[remote.site] = self._with_expected_models(remote), until

    def _with_expected_models(self, remote: RemoteSite) -> RemoteSite:
        """A site that has just restarted may not have announced all its models again; then its former lists count."""
        former, _ = self._restarting.get(remote.site, (remote, 0.0))
        return replace(
            remote,
            serving=max(remote.serving, former.serving, key=len),
            inventory=max(remote.inventory, former.inventory, key=len),
        )

    def connection_failed(self, remote: RemoteSite, now_s: float) -> None:
        """Check the site at once. A guest that could be reached until now may just be connecting to its homes again."""
        if remote.homes and self.checks.is_open(remote) and not self._is_expected(remote.site, now_s):
            self._restarting[remote.site] = remote, now_s + RECONNECT_S
            self._expected.clear()
        self.checks.connect_failed(remote, now_s)

    def _is_expected(self, site: SiteId, now_s: float) -> bool:
        return site in self._restarting and now_s < self._restarting[site][1]

    def candidates(
        self,
        request: RoutingRequest,
        in_flight: Mapping[SiteId, int],
        now_s: float,
        size: int | None = None,
        application: str | None = None,
        *,
        is_retry: bool = False,
    ) -> list[tuple[Eligibility, Prediction]]:
        """Return the best few other sites that may answer, the best first.

        ``in_flight``: unanswered requests from here, by site. ``size``: the request's size class, if it has one.
        ``application`` and ``is_retry``: see ``SiteLatency.order``.
        """
        # Sites that have read a part of the prompt, have the adapter or were quickest may be the best at any rank.
        familiar = [] if request.text is None else list(self._evaluated(request, request.text.list_familiar()))
        times = self.run_times.get(request.model.key) if request.text is None else None
        if times is not None and times.quickest_site is not None and len(self.view.sites) > FEW:
            familiar += self._evaluated(request, [times.quickest_site])
        others = self._eligible(request, {site.site for site in familiar} if familiar else (), now_s)
        if times is not None and size is not None:
            familiar = familiar and [times.sized(size, site, in_flight.get(site.site, 0), now_s) for site in familiar]
            others = (times.sized(size, site, in_flight.get(site.site, 0), now_s) for site in others)
        found = self.latency.order(
            request.model.key, others, in_flight, now_s, familiar, application, is_retry=is_retry
        )
        for eligibility, _ in found[:WATCHED]:
            self.checks.use(eligibility.site, now_s)
        return found

    def run_times_reported(self, site: SiteId, key: bytes, report: str, runners: int, now_s: float) -> None:
        """Take a site's ``RunTimes.report`` for a model."""
        times, remote = self.run_times.get(key) or RemoteRunTimes(), self.view.sites.get(site)
        served = None if remote is None else remote.served(key)
        times.reported(site, report, runners, 0 if served is None else served.service_us, now_s)
        if key not in self.run_times and times.sites:
            self.run_times[key] = times
            if len(self.run_times) > MODELS_MAX:
                del self.run_times[next(iter(self.run_times))]

    def trial_site(
        self, request: RoutingRequest, size: int, chosen: Eligibility, in_flight: Mapping[SiteId, int], now_s: float
    ) -> Eligibility | None:
        """Return a site that should get a copy of the request, to measure it again; never over a metered link."""
        times = self.run_times.get(request.model.key)
        if times is None or request.text is not None or not times.is_trial_due(size, chosen, now_s):
            return None
        ranked = [remote.site for remote in islice(self._ranking(request), SITES_MAX)]
        others = (
            times.sized(size, site, 0, now_s)
            for site in self._evaluated(request, dict.fromkeys((*times.sites, *ranked)))
            if site.remote is not None
            and not (site.remote.is_metered or site.site == chosen.site or in_flight.get(site.site))
            and self.latency.is_trusted(site.site, now_s, request.model.key)
        )
        return times.choose_trial(chosen, others, now_s)

    def recovered(self, site: SiteId, key: bytes) -> None:
        """Note that a site that was set aside has answered, so that it competes with its usual times again."""
        self.latency.forget_delays(site, key)
        if (times := self.run_times.get(key)) is not None:
            times.forget_stall(site)

    def eligible_site(self, request: RoutingRequest, site: SiteId) -> Eligibility | None:
        """Return another site if it may answer the request."""
        return next(self._evaluated(request, [site]), None)

    def forwarding(self, request: RoutingRequest, candidates: Iterable[Eligibility], now_s: float) -> None:
        """Note that a request leaves for the first of its candidates."""
        if request.text is None or len(self.view.sites) < GOSSIPED_LOAD_SITES_MAX:
            return
        polled = self.view.known.get(request.model.queue_key, request.model)
        for eligibility in islice(candidates, POLLED):
            if eligibility.remote is not None and not (eligibility.remote.is_metered or eligibility.remote.needs_relay):
                self.polls.want(eligibility.site, polled, now_s)

    def can_answer(self, request: RoutingRequest, now_s: float) -> bool:
        """Whether any other site may answer."""
        return next(self._eligible(request, set(), now_s), None) is not None

    def with_stand_in(self, request: RoutingRequest, now_s: float) -> RoutingRequest:
        """Give a request that names no version to this site's stand-in, unless the default is reachable for free."""
        if (stand_in := self.view.stand_in(request.model.name)) is None:
            return request
        best = next(self._eligible(request, set(), now_s), None)  # suspects and metered sites come last
        return request if best and best.is_better_than_stand_in else replace(request, model=stand_in)

    def with_version_on_trial(self, request: RoutingRequest, now_s: float, *, is_keyed: bool = False) -> RoutingRequest:
        """Give a request that names no version to the new one, if the site that would answer it tries that.

        Otherwise a rollout at hubs would never see the requests of the sites around them. ``is_keyed``: a repetition
        with the same idempotency key should meet the same version, so chance has no part in the choice.
        """
        model = self.view.on_trial.get(request.model.name)
        local = self.view.local.get(request.model.key)
        if model is None or (local is not None and local.is_ready):
            return request
        if is_keyed:
            best = next(self._eligible(request, set(), now_s), None)
        else:
            best = next((site for site, _ in self.candidates(request, {}, now_s)), None)
        tried = replace(request, model=model)
        return tried if best is not None and self.eligible_site(tried, best.site) else request

    def expects_server(self, request: RoutingRequest, now_s: float) -> bool:
        """Whether a site that could have answered the request is about to be reachable again."""
        if (key := request.model.key) not in self._expected:
            self._expected[key] = [entry for entry in self._restarting.values() if entry[0].served(key) is not None]
        return any(
            now_s < until and not evaluate_remote(self.view, request, remote).removed
            for remote, until in self._expected[key]
        )

    def stopping_server(self, request: RoutingRequest) -> Eligibility | None:
        """Return a site that may answer the request, but for the restart that it has announced."""
        for site in self._restarting:
            if (remote := self.view.sites.get(site)) is not None and remote.is_draining:
                found = evaluate_remote(self.view, request, replace(remote, is_draining=False))
                if not found.removed:
                    return found
        return None

    def is_served_elsewhere(self, key: bytes) -> bool:
        """Whether any other site serves a model."""
        return bool(self._index.serving(key))

    def has_metered_server(self, key: bytes) -> bool:
        """Whether another site that pays for its traffic serves a model."""
        return bool(self._index.serving(key) & self._index.metered)

    def serving(self, key: bytes) -> Iterator[RemoteSite]:
        """Yield the other sites that serve a model."""
        return self._index.members(self._index.serving(key))

    def no_site_error(self, request: RoutingRequest, *, is_worker_up: bool) -> AtollError:
        """Return the error for a request without candidates; it gives the reasons of a few sites of each kind."""
        view, index = self.view, self._index
        everyone, serving = (index.located_in(index.by_jurisdiction), index.serving(request.model.key))
        allowed = self._allowed_sites(request) & ~index.of(view.revoked)
        forbidden = everyone ^ allowed
        kinds = (allowed & serving, forbidden & serving, forbidden & ~serving, allowed & ~serving)
        sites = [hide_details(view, request, evaluate_local(view, request, is_worker_up=is_worker_up))]
        for kind in kinds:
            some = sorted(islice(index.members(kind), REMOVED_IN_TEXT_MAX), key=lambda site: site.site)
            sites += (evaluate_remote(view, request, site, self.checks.obstacle(site)) for site in some)
        known = view.known.get(request.model.key, request.model)  # the request may have waited
        down_in = [place for place in known.down_in if is_allowed_in(view, place, request) and not request.stays_here]
        is_served = bool(serving) or request.model.key in view.local
        unlisted = len(view.sites) + 1 - len(sites)
        return no_site_error(request.model, sites, unlisted, down_in=down_in, is_served=is_served)

    def _evaluated(self, request: RoutingRequest, sites: Iterable[SiteId]) -> Iterator[Eligibility]:
        """Yield those of ``sites`` that may answer."""
        for remote in filter(None, map(self.view.sites.get, sites)):
            found = evaluate_remote(self.view, request, remote, self.checks.obstacle(remote))
            if not (found.removed or (request.spares_metered and remote.pays_for_traffic)):
                yield found

    def _eligible(self, request: RoutingRequest, skipped: Container[SiteId], now_s: float) -> Iterator[Eligibility]:
        """Yield the sites that may answer, by round trip plus run time."""
        if request.hops >= HOPS_MAX or request.stays_here:
            return
        ranking, checks = self._ranking(request), self.checks
        unchecked: list[RemoteSite] = []
        has_found = False
        for remote in ranking:
            site = remote.site
            if site in request.excluded or site in skipped:
                continue
            if not checks.obstacle(remote):
                if not (found := ranking.evaluated(self.view, remote)).removed:
                    has_found = True
                    yield found if request.text is None else _with_text(found, request)
            elif site in checks:
                checks.use(site, now_s)  # requests are to return to it when it answers again
            elif len(unchecked) < FEW:
                checks.use(site, now_s)
                unchecked.append(remote)
        # They say that they cannot be called, but may be in the same network as this site.
        for remote in () if has_found else unchecked:
            if not (found := ranking.evaluated(self.view, remote)).removed:
                yield _with_text(found, request)

    def _ranking(self, request: RoutingRequest) -> _Ranking:
        name = request.model.key, _labels(request), request.spares_metered
        if (found := self._rankings.get(name)) is None:
            if len(self._rankings) >= CACHED_MAX:
                del self._rankings[next(iter(self._rankings))]
            key, among = request.model.key, self._allowed_sites(request)
            draining, suspect, metered = self._index.draining, self._index.suspect, self._index.metered
            needs_drained = bool(draining) and self._has_only_drained_copies(request, among)
            among &= draining if needs_drained else ~draining
            if request.spares_metered:
                among &= ~metered
            groups = ~suspect & ~metered, suspect & ~metered, ~suspect & metered, suspect & metered
            sites: Iterator[RemoteSite] = chain(*(self._quickest(request.model, among & group) for group in groups))
            if needs_drained:
                sites = filter(None, (as_last_holder(remote, key) for remote in sites))
            found = self._rankings[name] = _Ranking(sites, request)
        return found

    def _quickest(self, model: KnownModel, among: int) -> Iterator[RemoteSite]:
        """An adapter's own entries keep the time of its first run, so its base's decide."""
        index = self._index
        with_base = index.serving(model.key) & index.serving(model.base_key) if model.base_key else 0
        if with_base:
            yield from index.quickest(model.base_key, among & with_base)
        yield from index.quickest(model.key, among & ~with_base)

    def _has_only_drained_copies(self, request: RoutingRequest, allowed: int) -> bool:
        index = self._index
        holders = index.serving(request.model.key) & allowed & ~index.draining & ~index.of(self.view.revoked)
        return not holders and not has_own_copy(self.view, request)

    def _allowed_sites(self, request: RoutingRequest) -> int:
        labels, places = _labels(request), self._index.by_jurisdiction
        if labels not in self._allowed and len(self._allowed) >= CACHED_MAX:
            del self._allowed[next(iter(self._allowed))]
        allowed = self._allowed.setdefault(labels, {})
        for place in places.keys() - allowed.keys():
            allowed[place] = is_allowed_in(self.view, place, request)
        return self._index.located_in(filter(allowed.get, places))


def _labels(request: RoutingRequest) -> _Labels:
    return request.model.residency, request.residency, request.bounds


def _with_text(site: Eligibility, request: RoutingRequest) -> Eligibility:
    if request.text is None or site.remote is None:
        return site
    return site.with_text(request.text, site.remote.times_of(request.model))
