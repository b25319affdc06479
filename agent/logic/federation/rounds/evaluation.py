"""Evaluation of a job's result: the aggregator asks every site to try the last parameters on its hold-out.

Sites evaluate a round's parameters when they train from them in the next round. No site trains from those of the
last round, so the aggregator names them in a ``Notice``. A site answers at once, and is asked again until it is
done. Sites of older versions ignore the field.

Before a model is published, the same sites are asked again, now about the exported file. Each evaluates it and says
whether it reaches that site's metrics, and whether requests get the answers that were evaluated. If only the names of a
model without ``predict`` are wrong, it is exported again without them.
"""

from collections.abc import Callable, Collection
from dataclasses import replace
from heapq import heappop, heappush
from typing import Annotated

from agent.foundation.backoff import Backoff
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.answer_checks import FALLBACKS, checked_together
from agent.logic.federation.rounds.deadline import WAIT_S_MAX, has_default_timeout, timeout_s
from agent.logic.federation.rounds.new_rows import RowCounter
from agent.logic.federation.rounds.sum_interfaces import SiteSums
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import (
    Check,
    Checked,
    Evaluate,
    Evaluated,
    FetchBlob,
    ForgetBlob,
    Label,
    Metrics,
)
from agent.logic.federation.state.job_register_transitions import Contributions, Findings
from agent.logic.federation.state.metric_averaging import combine_metrics, finite, metrics_of_round, pooled_counts
from agent.logic.federation.state.sum_memory import OwnVector
from agent.logic.federation.state.sum_results import SumOutcome
from agent.logic.training.built_in_metrics import CountsPool, metrics_from
from agent.logic.training.export_verdict import OTHER_ANSWERS
from agent.wire.catalog_documents import Job
from agent.wire.membership_records import Site
from agent.wire.mesh_calls import JobName, Notice, NoticeReply, Reply
from agent.wire.mesh_calls import Metrics as SentMetrics
from agent.wire.messagepack_codec import AtMost
from agent.wire.secure_sum_messages import SumKey

ASK_TIMEOUT_S = 5.0
PAUSE = Backoff(first_s=0.1, max_s=2.0)
"""Pause before a site is asked again; a warm trainer evaluates ten thousand images in less time."""
ASKS_PER_S = 100
"""Many sites are asked again after a longer pause, so that their answers do not keep the aggregator busy."""
SILENT_MAX = 3
"""After so many calls in a row without an answer, the aggregator does not wait for the site."""
FIRST_VERDICT_S = 3600.0
"""Longest wait for any site to fetch and evaluate the exported file, which may be far larger than the parameters."""
SENT_MAX = 16
"""As ``agent.wire.mesh_calls.Metrics``."""
DIFFERENCE_CHARS_MAX = 100
"""Longest text about a difference, so that the remedy still fits into the register's reason."""
MODELS_MAX = 12
"""Exported files that a site evaluates for one job: up to three for each aggregator.

They are limited because nobody has approved what these files compute.
"""
PERSONAL = (
    "the sites evaluated with tensors that share leaves out, such as personal layers or BatchNorm statistics;"
    " add them to share, or freeze their layers with requires_grad_(False)"
)
NOT_PERSONAL = (
    "look for what the model takes from a site's data without sharing it, and for what evaluate changes in it"
)
NOT_PREDICTED = (
    "predict must handle each row by itself, without random numbers or anything that load or train has left; "
    "atoll job logs names the row"
)
_UNDER_WAY = NoticeReply(participates=True, is_evaluating=True)


class SiteEvaluation(Struct):
    """The metrics of one site on its hold-out."""

    site: Site
    metrics: SentMetrics


class SiteEvaluations(Struct):
    """Every site's metrics of a job's last parameters; a blob that the register names."""

    job: JobName
    sites: Annotated[tuple[SiteEvaluation, ...], AtMost(10_000)]


def of_only_round(job: Job, content: Contributions) -> tuple[Metrics, Findings, dict[SiteId, Metrics]]:
    """As ``combined`` and ``by_site`` of ``EvaluationRequests``, for a job whose only round is its evaluation."""
    by_site = {
        entry.site: tuple(dict(entry.built_in + entry.metrics).items())[:SENT_MAX]
        for entry in content.entries
        if entry.metrics
    }
    found = metrics_of_round(content, is_shared=bool(job.shared_name)).metrics
    metrics = (*found, ("sites", float(len(content.entries)))) if found else ()
    return metrics, Findings(bool(content.pooled)), by_site


class Evaluator:
    """Evaluates parameters, or their export, on this site's hold-out when the aggregator asks for it."""

    def __init__(
        self,
        env: JobEnv,
        sources: Callable[[], tuple[SiteId, ...]],
        regional: Job | None = None,
        sums: SiteSums | None = None,
    ) -> None:
        """``sources`` returns the sites that may have the blobs. ``regional``: see ``Evaluate``.

        ``sums`` is given if the job has secure sums; no metric is told then.
        """
        self._sums = sums
        self.row_counter = RowCounter(env)
        self._job, _, self._outbox, self._context = env
        self._sources, self._regional = sources, regional
        self._asked: tuple[Digest, Digest | None] | None = None
        self._missing: set[Digest] = set()
        self._models: dict[Digest, None] = {}
        self._reply = _UNDER_WAY
        self.gave_up_on: Digest | None = None
        """With secure sums: the parameters whose evaluation has given no metrics here."""

    def asked(self, parameters: Digest, model: Digest | None = None) -> NoticeReply:
        """Answer with the result, or start the evaluation and say that it is under way."""
        if reason := self._context.refusal(self._job):
            return NoticeReply(participates=False, reason=reason[:400])
        if model is None and self._sums is not None and self._job.repeat:
            # The next cycle begins with a sum from these parameters, and a site joins only one.
            return NoticeReply(participates=True)
        if model is not None:
            if model not in self._models and len(self._models) >= MODELS_MAX:
                return NoticeReply(True, "too many files were offered", verdict="failed")
            self._models[model] = None
        if (parameters, model) != self._asked:
            self._asked, self._reply = (parameters, model), _UNDER_WAY
            blobs = [digest for digest in self._asked if digest is not None]
            self._missing = {blob for blob in blobs if not self._context.is_held(blob)}
            self._outbox.emit(*(Label(blob, self._job.residency) for blob in blobs))
            self._outbox.emit(*(FetchBlob(digest, self._sources()) for digest in sorted(self._missing)))
            self._start_if_here()
        if any(map(self._context.is_arriving, self._missing)):
            return replace(self._reply, is_downloading=True)
        return self._reply

    def is_signed(self, round_: int, base: Digest, key: SumKey) -> bool:
        """See ``SiteSums``."""
        return self._sums is not None and self._sums.is_signed(round_, base, key)

    def _start_if_here(self) -> None:
        if self._asked is None or self._missing:
            return
        parameters, model = self._asked
        round_ = 0 if self._sums is None else self._sums.open_round
        self._outbox.emit(
            Evaluate(self._job, parameters, self._regional, round_)
            if model is None
            else Check(self._job, parameters, model, self._regional)
        )

    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Evaluate as soon as the blobs are here."""
        if digest in self._missing:
            self._missing.remove(digest)
            self._start_if_here()
        elif digest in self._models and self._asked is None:
            self._outbox.emit(ForgetBlob(digest))

    def blob_missing(self, digest: Digest, _now: float) -> None:
        """Fetch the blobs again when the aggregator asks again."""
        if digest in self._missing:
            self._asked, self._missing = None, set()

    def evaluated(self, event: Evaluated | Checked) -> None:
        """Note the result; it has no metrics if the evaluation was not possible."""
        if isinstance(event, Checked):
            if self._asked is not None and self._asked[1] == event.model:
                is_secret = self._sums is not None and event.verdict == "differs"
                is_secret &= not event.reason.startswith(OTHER_ANSWERS)
                reason = "other metrics" if is_secret else event.reason[:400]
                self._reply = NoticeReply(True, reason, verdict=event.verdict, fallback=event.fallback, rows=event.rows)
        elif self._sums is not None:
            self.gave_up_on = None if event.key else event.parameters
            if event.key:
                self._sums.keep(OwnVector(self._sums.open_round, event.parameters, event.key, 1))
            if self._asked == (event.parameters, None):
                key = self._sums.offer() if event.key else None
                self._reply = NoticeReply(True, is_personal=event.is_personal, key=key)
        elif self._asked == (event.parameters, None):
            self._reply = NoticeReply(
                participates=True, metrics=finite(event.metrics), counts=event.counts, is_personal=event.is_personal
            )

    def end(self) -> None:
        """The job is over: forget the files, unless the register names one."""
        self._asked, self._missing = None, set()
        self._outbox.emit(*(ForgetBlob(model) for model in self._models if self._context.is_held(model)))
        # Only fetches that end late are forgotten: ``atoll job result`` may export the same bytes again.
        self._models = {model: None for model in self._models if not self._context.is_held(model)}

    def end_cycle(self) -> None:
        """As ``end``, and take the files of the next cycle."""
        self.end()
        self._models.clear()


class EvaluationRequests:
    """Asks sites to evaluate parameters or their export, and collects the replies; for the aggregator."""

    def __init__(self, env: JobEnv, own: Evaluator, done: Callable[[float], None]) -> None:
        """``own``: this site's evaluator. ``done`` is called once for each ``begin``, when all have answered."""
        self._job, self._me, self._outbox, self._context = env
        self._own, self._done = own, done
        self._notice: Notice | None = None
        self._began_at, self._until = 0.0, NEVER
        self._open: set[SiteId] = set()
        """Sites that have not given their last answer."""
        self._due: list[tuple[float, SiteId]] = []
        """A heap of when to ask which of them next; without those that are being asked."""
        self._pauses_s: dict[SiteId, float] = {}
        self._silent: dict[SiteId, int] = {}
        self.replies: dict[SiteId, NoticeReply] = {}
        """The last reply of each site that takes part."""
        self._pool = CountsPool()
        self._summed: tuple[Metrics, Findings] | None = None
        self.is_done = False

    @property
    def has_begun(self) -> bool:
        """Whether ``begin`` was called since the last ``stop``."""
        return self._notice is not None

    @property
    def waiting_for(self) -> str:
        """What is missing, for people; empty if all sites have answered."""
        what = "result" if self._notice is None or self._notice.model is None else "exported model"
        return f"{len(self._open)} sites that evaluate the {what}" if self._open else ""

    @property
    def by_site(self) -> dict[SiteId, Metrics]:
        """The metrics of each site that has reported some."""
        return {
            site: tuple((dict(self._pool.put(site, reply.counts)) | dict(reply.metrics)).items())[:SENT_MAX]
            for site, reply in self.replies.items()
            if reply.metrics
        }

    def combined(self) -> tuple[Metrics, Findings]:
        """The metrics of all sites together."""
        if self._summed is not None:
            return self._summed
        replies = [reply for reply in self.replies.values() if reply.metrics or reply.key]
        pooled = metrics_from(pooled_counts(self._pool, self.replies))
        entries = ((0, dict(reply.metrics), False) for reply in replies)
        found = combine_metrics(entries, pooled, is_shared=bool(self._job.shared_name)).metrics
        findings = Findings(bool(pooled), any(reply.is_personal for reply in replies))
        return (*found, ("sites", float(len(replies)))) if found else (), findings

    def keys(self) -> list[SumKey]:
        """The keys that the sites have offered for a secure sum of their metrics."""
        notice = self._notice
        assert notice is not None, "begun"
        assert notice.evaluate is not None, "asked about parameters"
        round_, base = notice.round + 1, notice.evaluate
        offered = (reply.key for site, reply in self.replies.items() if reply.key and reply.key.site == site)
        return [key for key in offered if self._own.is_signed(round_, base, key)]

    def summed(self, outcome: SumOutcome) -> None:
        """Take the metrics from a secure sum, as if its sites had replied."""
        self.stop()
        found = outcome.metrics
        metrics = (*found, ("sites", float(len(outcome.survivors)))) if found else ()
        self._summed = metrics, Findings(outcome.counts is not None, outcome.record.is_personal)
        self.replies = dict.fromkeys(outcome.record.cohort.sites, NoticeReply(participates=True))
        self.is_done = True

    def begin(self, sites: Collection[SiteId], notice: Notice, now: float) -> None:
        """Ask ``sites`` about what ``notice`` names."""
        self.stop()
        patience_s = self._job.round_timeout_s + (0.0 if notice.model is None else FIRST_VERDICT_S)
        self._notice, self._began_at, self._until = notice, now, now + patience_s
        self._open, self._due = set(sites), sorted((now, site) for site in sites)
        pause_s = min(max(PAUSE.first_s, len(sites) / ASKS_PER_S), PAUSE.max_s)
        self._pauses_s = dict.fromkeys(sites, pause_s)
        self.woke(now)

    def stop(self) -> None:
        """Drop all requests."""
        self.is_done, self._notice, self._until = False, None, NEVER
        self._open, self._pauses_s, self._silent, self.replies = set(), {}, {}, {}
        self._pool, self._due, self._summed = CountsPool(), [], None

    def woke(self, now: float) -> None:
        """Ask the sites that are due; end when none is left or the time is up."""
        if self._notice is None or self.is_done:
            return
        while self._due and now >= self._due[0][0]:
            self._ask(heappop(self._due)[1], self._notice, now)
        if not self._open or now >= self._until:
            self._open, self.is_done = set(), True
            self._done(now)

    def wake_at(self) -> float:
        """When the next request is due."""
        if self._notice is None or self.is_done:
            return NEVER
        return min(self._until, self._due[0][0] if self._due else NEVER)

    def _ask(self, site: SiteId, notice: Notice, now: float) -> None:
        assert notice.evaluate is not None, "asked about parameters"
        if site == self._me:
            self._answered(site, self._own.asked(notice.evaluate, notice.model), now)
            return

        def answered(reply: Reply | None, at: float) -> None:
            if self._notice is notice and site in self._open:
                self._answered(site, reply, at)
                self.woke(at)

        self._outbox.ask(site, notice, ASK_TIMEOUT_S, answered)

    def _is_most_at_work(self, reply: NoticeReply) -> bool:
        """Whether most sites still evaluate, as with a large model. Each ends that at its own time limit."""
        if not (has_default_timeout(self._job) and self._notice and self._notice.model is None):
            return False
        return reply.is_evaluating and not reply.is_downloading and 2 * len(self._open) > len(self.replies)

    def _answered(self, site: SiteId, reply: Reply | None, now: float) -> None:
        is_there = isinstance(reply, NoticeReply)
        self._silent[site] = 0 if is_there else self._silent.get(site, 0) + 1
        is_hopeless = self._silent[site] >= SILENT_MAX or site not in self._context.alive()
        if isinstance(reply, NoticeReply) and reply.participates:
            self.replies[site] = reply
            self._pool.put(site, reply.counts)
            more_s = timeout_s(self._job, now - self._began_at)
            if reply.verdict in ("agrees", "differs"):
                self._until = min(self._until, now + more_s)
            if self._is_most_at_work(reply):
                self._until = max(self._until, min(now + more_s, self._began_at + WAIT_S_MAX))
            if reply.is_downloading and 2 * len(self._open) >= len(self.replies):  # a minority gets no more time
                self._until = max(self._until, min(now + self._job.round_timeout_s, self._began_at + WAIT_S_MAX))
        if isinstance(reply, NoticeReply) and not reply.is_evaluating:
            self._open.remove(site)
        elif not is_there and is_hopeless:
            self._open.remove(site)
            self.replies.pop(site, None)
        else:
            heappush(self._due, (now + self._pauses_s[site], site))
            self._pauses_s[site] = PAUSE.next_s(self._pauses_s[site])


def fallback_of(replies: Collection[NoticeReply], before: str) -> str:
    """Return what the next export must be limited to.

    The result is empty if the sites ask for no tighter limit than ``before``, or if they reject the file itself.
    """
    wanted = {reply.fallback for reply in replies if reply.verdict == "differs"}
    if not wanted or not wanted <= {*FALLBACKS[1:]}:
        return ""
    least = max(wanted, key=FALLBACKS.index)
    return least if FALLBACKS.index(least) > FALLBACKS.index(before) else ""


def judged(replies: Collection[NoticeReply], findings: Findings) -> tuple[Findings, str]:
    """Return ``findings`` with the sites' verdicts on the exported file, and why it is not published; empty if it is.

    Sites of older versions give no verdict, so a job that only they have data for is published without one.
    """
    agreed = sum(reply.verdict == "agrees" for reply in replies)
    differences = [reply.reason for reply in replies if reply.verdict == "differs"]
    checked = [reply.rows for reply in replies if reply.verdict == "agrees"]
    rows, answered_by = checked_together(checked, findings.rows)
    findings = replace(findings, checked_by=agreed, refuted_by=len(differences), rows=rows, answered_by=answered_by)
    if differences:
        where = f"at {len(differences)} of {len(differences) + agreed} sites"
        return findings, f"{where}, {not_reached(differences[0], is_personal=findings.is_personal)}"
    if findings.is_personal:
        return findings, PERSONAL
    unable = [reply for reply in replies if reply.verdict == "failed" or reply.is_evaluating]
    if unable and not agreed:
        why = unable[0].reason[:DIFFERENCE_CHARS_MAX] or "it took too long"
        return findings, f"no site could evaluate the exported model: {why}"
    return findings, ""


def not_reached(difference: str, *, is_personal: bool) -> str:
    """Explain that the exported model is not the one that was evaluated, and what to do."""
    what = f"the exported model gives {difference[:DIFFERENCE_CHARS_MAX]}"
    if difference.startswith(OTHER_ANSWERS):
        return f"{what}; {PERSONAL if is_personal else NOT_PREDICTED}"
    return f"{what} on the held-out data; {PERSONAL if is_personal else NOT_PERSONAL}"
