"""Latency and failures of other sites, measured by this site's own requests.

Pure: time (monotonic seconds) and randomness are passed in.

- **Load** of a site: it comes with each answer and health check, and fades (``score``). Of a site that was not used
  lately nothing is known, so it counts as idle, and the first answer tells.
- **Lateness** of a site and model: the time that answers took beyond round trip and run time. While the
  measurement is fresh it replaces the reported queue, then fades back into it: a report is a site's own
  estimate, this is what a request experienced. The minimum of the last ``LATE_IN_A_ROW`` answers counts,
  because a single late answer may be a lost packet; with 1 % packet loss, Finagle's peak EWMA would keep
  senders away from the right site. Time spent behind this sender's own requests is subtracted, since ``score``
  counts those already. It is computed with the run time known now: before the first real requests only the
  warm-up's is known. Where answers report their run time, lateness is only the rest: network and queue.
- **Metered sites** come after all others that are alive and have room, however much faster they are.
- **Failing sites** are set aside by ``serving.outlier_detection``: for one model, or for all if they cannot be reached.
  Such a site is tried last, not never: it may be the only one that may answer.
- **Two choices**: of the sites that are nearly as good as the best, two are drawn and the better one is used
  (Mitzenmacher 2001), so that not all senders choose the same site from the same old reports.
- **Home first**: this site answers unless another one is better by ``AWAY_SHARE`` and ``AWAY_MS``. Once
  requests for a model are forwarded, they return only when this site is no slower (hysteresis).
- **Conversations stay**: a site that has read most of a prompt before answers it unless another one is better by as
  much. The run time that this saves is in the predictions (``text_length``).
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from operator import attrgetter
from typing import Final, Literal

from agent.foundation.ids import SiteId
from agent.foundation.randomness import Rng
from agent.foundation.read_only_dataclass import read_only
from agent.logic.routing.score import QUEUE_AT_FULL, REMEMBERED_S, Prediction, predict
from agent.logic.routing.site_eligibility import Eligibility
from agent.logic.serving.admission import SERVICE_US_UNKNOWN
from agent.logic.serving.outlier_detection import Attempt, OutlierDetection
from agent.wire.gateway_control_messages import KNOWN_MAX, PeerHealth, PeerLoad, PeerModelLateness

FEW: Final = 5
"""Sites that are compared at least, if so many may answer."""
LOADS_MAX: Final = 1024
"""Queues of other sites whose load is remembered; the one heard longest ago is dropped."""
LATENESS_MAX: Final = 4096
"""Measured pairs of site and model; the least recently used is dropped."""
BUSY_MAX: Final = 1024
"""Sites whose Retry-After is remembered; the least recently used is dropped."""
FADE_S: Final = 10.0
"""Time constant with which lateness fades: Finagle's default."""
LATE_IN_A_ROW: Final = 3
RETRY_AFTER_S_MAX: Final = 30.0
"""Limit for a site's Retry-After: it may be wrong."""
FASTER_WEIGHT: Final = 0.1
"""Weight of a new answer that is faster than the estimate."""
LATER_SHARE: Final = 0.05
KNOWN_MS_MAX: Final = 1e9
"""Limit for reported lateness and run times: a member may claim any."""
HEDGE_MS_MIN: Final = 20.0
"""Shortest wait before a hedged request; below it, scheduling noise would cause them."""
HEDGE_RUN_SHARE: Final = 0.25
"""A request is hedged only if it is late by this share of its run time. Earlier hedges rarely win, and use up the
budget."""
HEDGE_UNKNOWN_MS: Final = 500.0
"""Hedging delay for a site without measurements: a TLS handshake over the longest link and a cold model."""
NEAR_SHARE: Final = 0.1
NEAR_MS: Final = 1.0
"""Sites within this distance of the best count as equal: predictions are not more exact."""
AWAY_SHARE: Final = 0.25
AWAY_MS: Final = 10.0
"""Forwarding costs an audit entry and two more copies of the body, and the prediction may be wrong."""

REPORTED_WEIGHT_MIN: Final = 0.05
"""Measurements below this weight are not reported."""

_LATE_MS: Final = attrgetter("late_ms")

Breaker = Literal["closed", "open", "half-open"]
"""How ``atoll route explain`` says that a site is in use, is set aside, or awaits its trial."""
Host = tuple[SiteId, bytes]
"""A site, this one included, and the key of a model there or ``WHOLE_SITE``."""
WHOLE_SITE: Final = b""


@read_only
class ExpectedLatency:
    """Expected latency of a request when it was sent, milliseconds."""

    idle_ms: float
    """Round trip and run time."""
    service_ms: float
    own_in_flight: int = 0
    """Unanswered requests for the same model that this sender had sent to the site before."""
    quickest_ms: float = 0.0
    own_wait_ms: float = 0.0
    """As in ``Eligibility``."""


@read_only
class ModelLateness:
    """Lateness of a site for one model."""

    late_ms: float
    """Time beyond the round trip, the run time and the runs of the sender's earlier requests."""
    service_ms: float
    """The run time that was subtracted."""
    runs: float = 1.0
    """How many run times were subtracted: the request's own and those of earlier requests. 0: none was a guess."""

    def against(self, service_ms: float) -> float:
        """Return the lateness if the run time is ``service_ms`` by newer knowledge."""
        if self.late_ms <= 0:
            return self.late_ms
        return max(self.late_ms - self.runs * (service_ms - self.service_ms), 0.0)


@read_only
class _LatencySample:
    """One answer, without its round trip."""

    took_ms: float
    own_in_flight: int
    late_ms: float | None = None
    """Set if the run time is known for the request's size."""

    def late(self, service_ms: float) -> ModelLateness:
        if self.late_ms is not None:
            return ModelLateness(self.late_ms, service_ms, 0.0)
        beyond_run_ms = self.took_ms - service_ms
        # a site that runs several requests at once answers sooner: the wait is never negative
        own_ms = min(self.own_in_flight * service_ms, max(beyond_run_ms, 0.0))
        return ModelLateness(beyond_run_ms - own_ms, service_ms, 1.0 + self.own_in_flight)


@dataclass(slots=True)
class _Lateness:
    late: ModelLateness
    last: tuple[_LatencySample, ...]
    at_s: float
    p95_ms: float
    """Estimated 95th percentile of the time beyond round trip and run time."""

    def weight(self, now_s: float) -> float:
        age_s = max(now_s - self.at_s, 0.0)
        return math.exp(-age_s / FADE_S) if age_s < REMEMBERED_S else 0.0

    def p95(self, service_ms: float) -> float:
        """Return ``p95_ms`` if the run time is ``service_ms`` by newer knowledge."""
        return self.p95_ms - max(service_ms - self.late.service_ms, 0.0) if self.late.runs else self.p95_ms


def expected(site: Eligibility, own_in_flight: int) -> ExpectedLatency:
    """Return the expected latency of a request that is sent to the site now."""
    service_ms = (site.service_us or SERVICE_US_UNKNOWN) / 1000
    rtt_ms = 0.0 if site.remote is None else site.remote.rtt_ms
    return ExpectedLatency(rtt_ms + service_ms, service_ms, own_in_flight, site.quickest_us / 1000, site.own_wait_ms)


def predict_late(
    site: Eligibility, in_flight: int, late: ModelLateness, weight: float, heard: PeerLoad | None = None
) -> Prediction:
    """Predict the completion time with measured lateness; ``weight``: 1 if just measured, towards 0 with age."""
    plain = predict(site, local_wait_ms=0.0, in_flight=in_flight, heard=heard)
    own_ms = site.own_wait_ms if site.quickest_us else in_flight * plain.service_ms
    reported_ms = plain.queue_ms - own_ms
    queue_ms = reported_ms + weight * (late.against(plain.service_ms) - reported_ms)
    rtt_ms = max(plain.rtt_ms + min(queue_ms, 0.0), 0.0)  # the round trip is shorter than estimated
    return Prediction(rtt_ms, max(queue_ms, 0.0) + own_ms, plain.service_ms, plain.penalty_ms)


def near_ms(best_ms: float) -> float:
    """Return the time up to which a site counts as equal to the best."""
    return best_ms * (1 + NEAR_SHARE) + NEAR_MS


def is_clear_gain(home_ms: float, best_ms: float) -> bool:
    """Whether another site is so much faster that forwarding pays."""
    return best_ms * (1 + AWAY_SHARE) + AWAY_MS < home_ms


def is_text_better_away(home: tuple[Eligibility, Prediction], best: tuple[Eligibility, Prediction]) -> bool:
    """Whether to forward a request for text that this site could answer; ``best``: the best other site."""
    (here, home_prediction), (there, best_prediction) = home, best
    if there.knows_prompt and not here.knows_prompt:
        return not is_clear_gain(best_prediction.total_ms, home_prediction.total_ms)
    return is_clear_gain(home_prediction.total_ms, best_prediction.total_ms)


def spared_sites(sites: Sequence[Eligibility]) -> set[SiteId]:
    """Return the metered ones of the sites that could answer now, unless one of them has to."""
    metered = {site.site for site in sites if site.remote is not None and site.remote.pays_for_traffic}
    can_other_answer = any(
        site.site not in metered and (site.remote is None or site.remote.status == "alive") for site in sites
    )
    return metered if can_other_answer else set()


def prefer_site_with_prefix(scored: list[tuple[Eligibility, Prediction]]) -> bool:
    """Move the best site that has read most of the prompt to the front, if the first is not clearly better.

    Returns:
        False if no site has.
    """
    knowing = next((at for at, (site, _) in enumerate(scored) if site.knows_prompt), None)
    if knowing is None:
        return False
    if not is_clear_gain(scored[knowing][1].total_ms, scored[0][1].total_ms):
        scored.insert(0, scored.pop(knowing))
    return True


class SiteLatency:
    """Measurements of one sender; bounded."""

    def __init__(self, rng: Rng, queue_key: Callable[[bytes], bytes] = lambda key: key) -> None:
        """``queue_key``: see ``KnownModel``."""
        self._rng = rng
        self._queue_key = queue_key
        self._lateness: dict[tuple[SiteId, bytes], _Lateness] = {}
        self.health = OutlierDetection[Host]()
        self.engines = OutlierDetection[Host]()
        """The health of a base model together with its adapters, each of which counts as an application here.

        So a failure concerns them all as soon as two of them have it, and a broken adapter only itself.
        """
        self._busy_until: dict[SiteId, float] = {}
        self._loads: dict[tuple[SiteId, bytes], tuple[float, float]] = {}
        """``PeerLoad.amount`` by site and queue, and when it was heard."""
        self._away: set[bytes] = set()
        """Models whose last request was forwarded by choice."""

    # --- choosing ----------------------------------------------------------------------------------
    def order(
        self,
        key: bytes,
        sites: Iterable[Eligibility],
        in_flight: Mapping[SiteId, int],
        now_s: float,
        also: Iterable[Eligibility] = (),
        application: str | None = None,
        *,
        is_retry: bool = False,
    ) -> list[tuple[Eligibility, Prediction]]:
        """Return the best of the other eligible sites, in the order in which to try them.

        ``sites``: by the time that the view predicts, suspects and metered sites last. They are read only until no
        further one can be clearly better, so beyond ``FEW`` only as many as this sender knows to be failing, busy or
        late. ``also``: further sites to compare. Sites may be set aside only for the request's ``application``.
        ``is_retry``: the request has failed before, so it is no site's trial.
        """

        def comes_last(site: SiteId) -> bool:
            if is_retry:
                return not self.is_trusted(site, now_s, key, application)
            return bool(self._busy_until or self.health.troubled) and self.rest_s(site, now_s, key, application) > 0

        scored = [
            (site, self.predict(key, site, in_flight.get(site.site, 0), now_s)) for site in also if not site.removed
        ]
        compared, resting, best_ms = 0, 0, math.inf
        for site in sites:
            if site.removed or site.is_local:
                continue
            is_last = comes_last(site.site)
            resting += is_last
            if is_last and resting > FEW:
                continue
            prediction = self.predict(key, site, in_flight.get(site.site, 0), now_s)
            scored.append((site, prediction))
            if is_last:
                continue
            compared += 1
            best_ms = min(best_ms, prediction.total_ms)
            floor_ms = prediction.idle_ms + prediction.penalty_ms + (site.wait_us or 0) / 1000
            if compared >= FEW and best_ms <= near_ms(floor_ms):
                break
        if len(scored) < 2:  # noqa: PLR2004 - there is no choice
            return scored
        return self._rank(scored, comes_last)

    def _rank(
        self, scored: list[tuple[Eligibility, Prediction]], comes_last: Callable[[SiteId], bool]
    ) -> list[tuple[Eligibility, Prediction]]:
        """Return the preferred sites, then those that are spared, then those that come last."""
        scored.sort(key=lambda pair: (comes_last(pair[0].site), pair[1].total_ms, pair[0].site))
        trusted = [pair for pair in scored if not comes_last(pair[0].site)]
        spared = spared_sites([site for site, _ in trusted])
        first = [pair for pair in trusted if pair[0].site not in spared]
        if first and not prefer_site_with_prefix(first):
            self._draw(first)
        return first + [pair for pair in trusted if pair[0].site in spared] + scored[len(trusted) :]

    def predict(self, key: bytes, site: Eligibility, in_flight: int, now_s: float) -> Prediction:
        """As ``score.predict``, with the reported load and the measured lateness."""
        found = self._lateness.get((site.site, key))
        heard = self._heard(site.site, key, now_s)
        if found is None:
            return predict(site, local_wait_ms=0.0, in_flight=in_flight, heard=heard)
        return predict_late(site, in_flight, found.late, found.weight(now_s), heard)

    def _heard(self, site: SiteId, key: bytes, now_s: float) -> PeerLoad | None:
        for queue in (self._queue_key(key), b""):
            if (found := self._loads.get((site, queue))) is not None:
                return PeerLoad(site, queue, found[0], now_s - found[1])
        return None

    def stays_home(self, key: bytes, home_ms: float) -> bool:
        """Whether ``is_better_away`` is false however fast other sites are, so that they need not be compared."""
        return home_ms <= AWAY_MS and key not in self._away

    def is_better_away(self, key: bytes, home_ms: float, best_ms: float | None) -> bool:
        """Decide whether to forward a request that this site could answer.

        Args:
            key: the model.
            home_ms: predicted completion here.
            best_ms: at the best other site; None if there is none or it is set aside.
        """
        if best_ms is None:
            is_away = False
        elif key in self._away:
            is_away = best_ms < home_ms
        else:
            is_away = is_clear_gain(home_ms, best_ms)
        (self._away.add if is_away else self._away.discard)(key)
        while len(self._away) > LATENESS_MAX:
            self._away.pop()
        return is_away

    def hedge_delay_ms(self, key: bytes, site: Eligibility, in_flight: int) -> float:
        """Return the hedging delay: the 95th percentile of the latency, by stochastic approximation.

        Without measurements it allows for a new connection.
        """
        plain = predict(site, local_wait_ms=0.0, in_flight=in_flight)
        found = self._lateness.get((site.site, key))
        # The prediction for a long request is less exact, and a second copy of it costs more.
        margin_ms = max(site.service_us - site.quickest_us, 0) / 1000 if site.quickest_us else 0.0
        if found is None:
            return plain.total_ms - plain.penalty_ms + margin_ms + HEDGE_UNKNOWN_MS
        late_ms = max(found.p95(plain.service_ms), HEDGE_RUN_SHARE * plain.service_ms)
        return max(plain.idle_ms + margin_ms + site.own_wait_ms + late_ms, HEDGE_MS_MIN)

    def rest_s(self, site: SiteId, now_s: float, key: bytes = WHOLE_SITE, application: str | None = None) -> float:
        """Return for how long a site comes after all others, because it is set aside or has sent a Retry-After."""
        return max(
            self._busy_until.get(site, now_s) - now_s,
            self.health.rest_s((site, WHOLE_SITE), now_s),
            self.health.rest_s((site, key), now_s, application),
            self.engine_rest_s(site, key, now_s),
        )

    def engine_rest_s(self, site: SiteId, key: bytes, now_s: float) -> float:
        """Return for how long a model is set aside at a site because others in the same engine fail."""
        return self.engines.rest_s((site, self._queue_key(key)), now_s) if self.engines.troubled else 0.0

    def is_at_work(self, attempt: Attempt[Host], now_s: float) -> bool:
        """Whether the attempt's model, or another in the same engine, has answered since it got this request."""
        site, key = attempt.host
        at_engine = replace(attempt, host=(site, self._queue_key(key)))
        return self.health.is_at_work(attempt, now_s) or self.engines.is_at_work(at_engine, now_s)

    def is_trusted(self, site: SiteId, now_s: float, key: bytes = WHOLE_SITE, application: str | None = None) -> bool:
        """Whether it has recovered from any failures, and no Retry-After is running."""
        health = self.health
        if health.troubled and (health.is_out((site, WHOLE_SITE)) or health.is_out((site, key), application)):
            return False
        if self.engines.troubled and self.engines.is_out((site, self._queue_key(key))):
            return False
        return now_s >= self._busy_until.get(site, now_s)

    def peers_known(self, now_s: float) -> tuple[PeerHealth, ...]:
        """Return the newest sites that cannot be reached or have sent a Retry-After, for ``routing.explain``."""
        unreachable = [site for site, key in self.health.troubled if key == WHOLE_SITE]
        peers = {
            site: PeerHealth(site, "closed", until - now_s) for site, until in self._busy_until.items() if now_s < until
        }
        for site in unreachable:
            rest_s = self.rest_s(site, now_s)
            peers[site] = PeerHealth(site, "open" if rest_s else "half-open", rest_s)
        return tuple(peers.values())[-KNOWN_MAX:]

    def pairs_known(self, now_s: float) -> tuple[PeerModelLateness, ...]:
        """Return the newest measurements of lateness, for ``routing.explain``."""
        pairs = [
            PeerModelLateness(
                site,
                key,
                max(-KNOWN_MS_MAX, min(found.late.late_ms, KNOWN_MS_MAX)),
                round(found.weight(now_s), 2),
                min(found.late.service_ms, KNOWN_MS_MAX),
                found.late.runs,
            )
            for (site, key), found in islice(reversed(self._lateness.items()), KNOWN_MAX)
            if found.weight(now_s) >= REPORTED_WEIGHT_MIN
        ]
        return tuple(reversed(pairs))

    def loads_known(self, now_s: float) -> tuple[PeerLoad, ...]:
        """Return the newest reports of queues that are not empty, for ``routing.explain``."""
        return tuple(
            PeerLoad(site, queue, amount, now_s - at_s)
            for (site, queue), (amount, at_s) in islice(reversed(self._loads.items()), KNOWN_MAX)
            if amount and now_s - at_s < REMEMBERED_S
        )

    # --- learning ----------------------------------------------------------------------------------
    def sent(self, site: SiteId, now_s: float) -> None:
        """Record that a request is sent; it may be the trial of a site that could not be reached."""
        if self.health.troubled:
            self.health.start_trial((site, WHOLE_SITE), now_s)

    def answered(
        self, site: SiteId, key: bytes, sent: ExpectedLatency, took_ms: float, now_s: float, run_ms: float | None = None
    ) -> None:
        """Record an answer after ``took_ms``; ``run_ms``: the run time that it reports."""
        self.reached(site)
        self._late(site, key, sent, took_ms, now_s, run_ms)

    def load_reported(self, site: SiteId, load: float, in_flight: int, now_s: float) -> None:
        """Record the load in an answer; ``in_flight``: this sender's part of it, which ``score`` counts already."""
        self._heard_of((site, b""), max(load - in_flight / QUEUE_AT_FULL, 0.0), now_s)

    def wait_reported(self, site: SiteId, key: bytes, wait_ms: float, now_s: float) -> None:
        """Record the expected wait that an answer reports for a model with a queue of its own."""
        self._heard_of((site, self._queue_key(key)), wait_ms, now_s)

    def _heard_of(self, queue: tuple[SiteId, bytes], amount: float, now_s: float) -> None:
        if (former := self._loads.get(queue)) is not None and former[1] > now_s:
            return  # the headers of a long answer are old when it ends
        self._loads.pop(queue, None)
        self._loads[queue] = amount, now_s
        if len(self._loads) > LOADS_MAX:
            del self._loads[next(iter(self._loads))]

    def reached(self, site: SiteId) -> None:
        """Record that the site can be reached; a Retry-After and the failures of its models stay in force."""
        self.health.forget((site, WHOLE_SITE))

    def unreachable(self, site: SiteId, now_s: float) -> None:
        """Record that no connection to the site could be made."""
        self.health.set_aside((site, WHOLE_SITE), "it cannot be reached", now_s)
        self.health.start_trial((site, WHOLE_SITE), now_s)

    def forget_delays(self, site: SiteId, key: bytes) -> None:
        """Drop what was measured while the site was failing, which would keep requests away from it."""
        self._lateness.pop((site, key), None)

    def timed_out(self, site: SiteId, key: bytes, sent: ExpectedLatency, waited_ms: float, now_s: float) -> None:
        """Record that the sender stopped waiting after ``waited_ms``, as an answer that took so long."""
        if waited_ms > sent.idle_ms:
            self._late(site, key, sent, waited_ms, now_s)

    def busy(self, site: SiteId, retry_after_s: float, now_s: float) -> None:
        """Record that the site is busy and sent a Retry-After."""
        wait_s = min(max(retry_after_s, 0.0), RETRY_AFTER_S_MAX)
        self._busy_until.pop(site, None)
        self._busy_until[site] = now_s + wait_s
        if len(self._busy_until) > BUSY_MAX:
            del self._busy_until[next(iter(self._busy_until))]

    def _late(
        self, site: SiteId, key: bytes, sent: ExpectedLatency, took_ms: float, now_s: float, run_ms: float | None = None
    ) -> None:
        service_ms, beyond_ms = sent.service_ms, took_ms - sent.idle_ms
        found = self._lateness.pop((site, key), None)
        late_ms, usual_ms = None, sent.idle_ms
        if run_ms is not None or sent.quickest_ms:
            late_ms = beyond_ms if run_ms is None else beyond_ms + service_ms - run_ms
            if late_ms > 0:
                own_ms = sent.own_wait_ms if sent.quickest_ms else sent.own_in_flight * (run_ms or 0.0)
                late_ms = max(late_ms - own_ms, 0.0)
            elif run_ms is None:  # the run may just have been shorter than predicted
                late_ms = 0.0
            beyond_ms -= sent.own_wait_ms
            usual_ms -= service_ms - (sent.quickest_ms or service_ms)
        # the first measurement starts as if there had been a timely answer before
        former = (_LatencySample(service_ms, 0, None if late_ms is None else 0.0),) if found is None else found.last
        answer = _LatencySample(beyond_ms + service_ms, sent.own_in_flight, late_ms)
        last = (*former, answer)[-LATE_IN_A_ROW:]
        # a single late answer is a lost packet
        late = min([sample.late(service_ms) for sample in last], key=_LATE_MS)
        p95_ms = max(beyond_ms, usual_ms / 2)
        if found is not None:
            before_ms = found.late.against(service_ms)
            is_outdated = run_ms is not None and now_s - found.at_s >= FADE_S
            if late.late_ms < before_ms and not is_outdated:
                share = found.weight(now_s) * (1 - FASTER_WEIGHT)
                late = ModelLateness(
                    late.late_ms + share * (before_ms - late.late_ms),
                    service_ms,
                    late.runs and late.runs + share * (found.late.runs - late.runs),
                )
            step_ms = FASTER_WEIGHT * max(usual_ms, 1.0)
            p95_ms = found.p95(service_ms)
            p95_ms += step_ms * ((beyond_ms > p95_ms) - LATER_SHARE)
        self._lateness[site, key] = _Lateness(late, last, now_s, p95_ms)
        if len(self._lateness) > LATENESS_MAX:
            del self._lateness[next(iter(self._lateness))]

    def _draw(self, scored: list[tuple[Eligibility, Prediction]]) -> None:
        """Move one site to the front: the better of two drawn from those nearly as good as the best."""
        bound_ms = near_ms(scored[0][1].total_ms)
        near = [at for at, (_, prediction) in enumerate(scored) if prediction.total_ms <= bound_ms]
        if len(near) > 2:  # noqa: PLR2004 - of two the better one is the best already
            scored.insert(0, scored.pop(min(self._rng.sample(near, 2))))
