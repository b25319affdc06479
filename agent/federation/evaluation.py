"""Evaluation of a job's result: the aggregator asks every site to try the last parameters on its hold-out.

Sites evaluate a round's parameters when they train from them in the next round. No site trains from those of the
last round, so the aggregator names them in a ``Notice``. A site answers at once, and is asked again until it is
done. Sites of older versions ignore the field.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Annotated

from agent.federation.effect_queue import JobEnv
from agent.federation.events import Evaluate, FetchBlob, Label, Metrics
from agent.federation.metric_averaging import combine_metrics, finite
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.wire.membership_records import Site
from agent.wire.mesh_calls import JobName, Notice, NoticeReply, Reply
from agent.wire.mesh_calls import Metrics as SentMetrics
from agent.wire.messagepack_codec import AtMost

ASK_TIMEOUT_S = 5.0
PAUSE_S = 0.1
"""Pause before a site is asked again; a warm trainer evaluates ten thousand images in less time."""
PAUSE_MAX_S = 2.0
SILENT_MAX = 3
"""After so many calls in a row without an answer, the aggregator does not wait for the site."""


@dataclass(frozen=True, slots=True)
class SiteEvaluation:
    """The metrics of one site on its hold-out."""

    site: Site
    metrics: SentMetrics


@dataclass(frozen=True, slots=True)
class SiteEvaluations:
    """Every site's metrics of a job's last parameters; a blob that the register names."""

    job: JobName
    sites: Annotated[tuple[SiteEvaluation, ...], AtMost(10_000)]


class Evaluator:
    """Evaluates parameters on this site's hold-out when the aggregator asks for it."""

    def __init__(self, env: JobEnv, sources: Callable[[], tuple[SiteId, ...]]) -> None:
        """``sources`` returns the sites that may have the parameters."""
        self._job, _, self._outbox, self._context = env
        self._sources = sources
        self._parameters: Digest | None = None
        self._is_fetching = False
        self._metrics: Metrics | None = None

    def asked(self, parameters: Digest) -> NoticeReply:
        """Answer with the metrics, or start the evaluation and say that it is under way."""
        if reason := self._context.refusal(self._job):
            return NoticeReply(participates=False, reason=reason[:400])
        if parameters != self._parameters:
            self._parameters, self._metrics = parameters, None
            self._outbox.emit(Label(parameters, self._job.residency))
            self._is_fetching = not self._context.is_held(parameters)
            if self._is_fetching:
                self._outbox.emit(FetchBlob(parameters, self._sources()))
            else:
                self._outbox.emit(Evaluate(self._job, parameters))
        if self._metrics is None:
            return NoticeReply(participates=True, is_evaluating=True)
        return NoticeReply(participates=True, metrics=self._metrics)

    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Evaluate the parameters as soon as they are here."""
        if self._is_fetching and digest == self._parameters:
            self._is_fetching = False
            self._outbox.emit(Evaluate(self._job, digest))

    def blob_missing(self, digest: Digest, _now: float) -> None:
        """Fetch the parameters again when the aggregator asks again."""
        if self._is_fetching and digest == self._parameters:
            self._parameters = None

    def evaluated(self, parameters: Digest, metrics: Metrics) -> None:
        """Note the result; it is empty if the evaluation was not possible."""
        if parameters == self._parameters:
            self._metrics = finite(metrics)


class EvaluationRequests:
    """Asks all sites to evaluate parameters, and combines their metrics; for the aggregator."""

    def __init__(self, env: JobEnv, own: Evaluator, done: Callable[[float], None]) -> None:
        """``own``: this site's evaluator. ``done`` is called once for each ``begin``, when all have answered."""
        self._job, self._me, self._outbox, self._context = env
        self._own, self._done = own, done
        self.metrics: Metrics | None = None
        """None until all sites have answered."""
        self._notice: Notice | None = None
        self._until = NEVER
        self._open: dict[SiteId, float] = {}
        """Sites that are asked, and when to ask them next."""
        self._pauses_s: dict[SiteId, float] = {}
        self._silent: dict[SiteId, int] = {}
        self.by_site: dict[SiteId, Metrics] = {}
        """The metrics that each site has reported."""

    @property
    def waiting_for(self) -> str:
        """What is missing, for people; empty if all sites have answered."""
        return f"{len(self._open)} sites that evaluate the result" if self._open else ""

    def begin(self, sites: Collection[SiteId], notice: Notice, now: float) -> None:
        """Ask ``sites`` about the parameters that ``notice`` names."""
        self.stop()
        self._notice, self._until = notice, now + self._job.round_timeout_s
        self._open = dict.fromkeys(sites, now)
        self._pauses_s = dict.fromkeys(sites, PAUSE_S)
        self.woke(now)

    def stop(self) -> None:
        """Drop all requests."""
        self.metrics, self._notice, self._until = None, None, NEVER
        self._open, self._pauses_s, self._silent, self.by_site = {}, {}, {}, {}

    def woke(self, now: float) -> None:
        """Ask the sites that are due; end when none is left or the time is up."""
        if self._notice is None or self.metrics is not None:
            return
        for site in [site for site, at in self._open.items() if now >= at]:
            self._open[site] = NEVER  # until it has answered
            self._ask(site, self._notice, now)
        if not self._open or now >= self._until:
            self._open = {}
            found = combine_metrics((0, dict(one), False) for one in self.by_site.values()).metrics
            self.metrics = (*found, ("sites", float(len(self.by_site)))) if found else ()
            self._done(now)

    def wake_at(self) -> float:
        """When the next request is due."""
        if self._notice is None or self.metrics is not None:
            return NEVER
        return min(self._until, *self._open.values())

    def _ask(self, site: SiteId, notice: Notice, now: float) -> None:
        assert notice.evaluate is not None, "asked about parameters"
        if site == self._me:
            self._answered(site, self._own.asked(notice.evaluate), now)
            return

        def answered(reply: Reply | None, at: float) -> None:
            if self._notice is notice and site in self._open:
                self._answered(site, reply, at)
                self.woke(at)

        self._outbox.ask(site, notice, ASK_TIMEOUT_S, answered)

    def _answered(self, site: SiteId, reply: Reply | None, now: float) -> None:
        is_there = isinstance(reply, NoticeReply)
        self._silent[site] = 0 if is_there else self._silent.get(site, 0) + 1
        is_hopeless = self._silent[site] >= SILENT_MAX or site not in self._context.alive()
        if isinstance(reply, NoticeReply) and not reply.is_evaluating:
            del self._open[site]
            if reply.metrics:
                self.by_site[site] = reply.metrics
        elif not is_there and is_hopeless:
            del self._open[site]
        else:
            self._open[site] = now + self._pauses_s[site]
            self._pauses_s[site] = min(2 * self._pauses_s[site], PAUSE_MAX_S)
