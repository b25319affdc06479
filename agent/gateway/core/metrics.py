"""The gateway's metrics for Prometheus and Triton's statistics extension: cumulative counters for each model."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.drivers.telemetry.histogram import REQUEST_BOUNDS_S, Histogram
from agent.drivers.telemetry.prometheus_format import metric_family, metric_parts
from agent.gateway.core.request_outcomes import RequestOutcome, Usage
from agent.logic.catalog.rollout_checks import BOUNDS_S, NO_COUNTS, RequestCounts
from agent.logic.serving import fair_queue
from agent.logic.serving.admission import OTHERS
from agent.logic.serving.fair_queue import PRIORITY_WEIGHTS, Priority
from agent.logic.serving.request_endings import FAULTS, Ending
from agent.logic.serving.shared_memory_doorbell import RunStats

FAILURES = {
    Ending.OVERLOADED: "REJECTED",
    Ending.STOPPED: "CANCELED",
    Ending.HUNG: "CANCELED",
    Ending.FAILED: "BACKEND",
    Ending.INVALID: "OTHER",
}
"""Triton's ``reason`` label."""
MODELS_MAX = 1000
"""Model versions with counters; beyond this, the one that was used least recently is dropped."""
BATCH_SIZES_MAX = 128
"""Batch sizes counted for each model. Clients choose them freely, and each takes memory."""
APPLICATIONS_MAX = 300
"""Applications with counters: as many as a site may have tokens, and some other sites."""

DECISIONS = (
    "away",
    "retried",
    "retry refused",
    "hedged",
    "hedge won",
    "hedge refused",
    "left silent",
    "broken",
    "trial copy",
)
"""``away``: forwarded although this site could answer. ``trial copy``: also sent to a site to measure it again.

``retried``: sent to another site after a failure. ``hedged``: sent to another site as the first was late. ``left
silent``: the same because the first may be dead or hang. ``broken``: a site, or a model at a site, was set aside.
"""

_COUNTERS: Mapping[str, tuple[str, str]] = {
    "success": ("nv_inference_request_success", "Requests answered"),
    "inferences": ("nv_inference_count", "Inferences run here, each row of a batch one"),
    "executions": ("nv_inference_exec_count", "Runs of the model, each of one or more"),
    "request_us": ("nv_inference_request_duration_us", "Time to answer"),
    "queue_us": ("nv_inference_queue_duration_us", "Time before the work began"),
    "input_us": ("nv_inference_compute_input_duration_us", "Time to make the inputs"),
    "run_us": ("nv_inference_compute_infer_duration_us", "Time inside the model"),
    "output_us": ("nv_inference_compute_output_duration_us", "Time to write the answer"),
    "prompt_tokens": ("atoll_prompt_tokens_total", "Tokens that language models read here"),
    "answer_tokens": ("atoll_answer_tokens_total", "Tokens that language models wrote here"),
    "estimated_tokens": ("atoll_estimated_tokens_total", "Of the tokens read and written, those that are estimates"),
}
"""Name and help text of the metric for each field of ``ModelMetrics``."""
_TOTALS: Mapping[str, str] = {
    "requests": "Inference requests taken",
    "errors": "Inference requests answered with an error",
    "forwarded": "Requests answered by another site",
    "received": "Requests taken from other sites",
    "replayed": "Requests answered as before, by their idempotency key",
    "rerun": "Requests run again because their worker ended",
    "workers_lost": "Model workers that ended",
}
"""Help text of the metric ``atoll_FIELD_total`` for fields of ``GatewayMetrics``."""
_TIMES: tuple[tuple[str, str], ...] = (
    ("atoll_model_request_seconds", "Time from a request's arrival to its answer"),
    ("atoll_model_queue_seconds", "Time of a request before its work began here"),
    ("atoll_model_compute_seconds", "Time of a request inside the model here"),
)


@dataclass(slots=True)
class _Batches:
    """Runs with the same number of rows."""

    runs: int = 0
    input_us: int = 0
    run_us: int = 0
    output_us: int = 0

    def ran(self, ran: RunStats) -> None:
        """Count a run; the times for inputs and outputs are those of its first request."""
        self.runs += 1
        self.input_us += ran.input_us
        self.run_us += ran.run_us
        self.output_us += ran.output_us


def _duration(count: int, total_us: int) -> dict[str, int]:
    return {"count": count, "ns": total_us * 1000}


@dataclass(slots=True)
class ModelMetrics:
    """Counters of one model version."""

    success: int = 0
    count: int = 0
    """Requests that ran at this site."""
    inferences: int = 0
    """Rows of those requests."""
    request_us: int = 0
    queue_us: int = 0
    input_us: int = 0
    run_us: int = 0
    output_us: int = 0
    prompt_tokens: int = 0
    """Without those that were known from an earlier request."""
    answer_tokens: int = 0
    estimated_tokens: int = 0
    executions: int = 0
    last_ms: int = 0
    """Time of the last response, Unix milliseconds; 0 before the first."""
    failures: Counter[str] = field(default_factory=Counter)
    failed_us: int = 0
    sizes: Counter[int] = field(default_factory=Counter)
    """Runs by the number of requests in them, which a worker's slots limit."""
    batches: dict[int, _Batches] = field(default_factory=dict)
    """Runs by number of rows; beyond ``BATCH_SIZES_MAX`` sizes, a run counts for the next smaller one."""
    times: tuple[Histogram, ...] = field(default_factory=lambda: tuple(Histogram(REQUEST_BOUNDS_S) for _ in _TIMES))
    """Histograms in the order of ``_TIMES``."""
    first_tokens: Histogram | None = None
    """Only for models that stream."""

    def note_first_token(self, first_s: float) -> None:
        """Count the time to the first piece of a stream, however the stream has ended."""
        if self.first_tokens is None:
            self.first_tokens = Histogram(REQUEST_BOUNDS_S)
        self.first_tokens.note(first_s)

    def succeeded(self, took_s: float, now_s: float, ran: RunStats) -> None:
        """Count a request that was answered at ``now_s`` (Unix seconds).

        ``ran.run_us`` is 0 if another site ran it.
        """
        self.success += 1
        self.request_us += round(took_s * 1e6)
        self.last_ms = round(now_s * 1000)
        total, queue, compute = self.times
        total.note(took_s)
        if not ran.run_us:
            return
        self.count += 1
        self.inferences += ran.rows
        self.queue_us += ran.queue_us
        self.input_us += ran.input_us
        self.run_us += ran.run_us
        self.output_us += ran.output_us
        queue.note(ran.queue_us / 1e6)
        compute.note(ran.run_us / 1e6)
        if ran.is_first:
            self.executions += 1
            self.sizes[ran.together] += 1
            self._batch(ran.rows_together).ran(ran)

    def add_tokens(self, usage: Usage) -> None:
        """Count the tokens of a run at this site, however it has ended."""
        read = usage.prompt_tokens - usage.cached_tokens
        self.prompt_tokens += read
        self.answer_tokens += usage.answer_tokens
        if usage.is_estimate:
            self.estimated_tokens += read + usage.answer_tokens

    def failed(self, ending: Ending, took_s: float, now_s: float) -> None:
        """Count a request that ended without its whole answer at ``now_s`` (Unix seconds)."""
        self.failures[FAILURES[ending]] += 1
        self.failed_us += round(took_s * 1e6)
        self.last_ms = round(now_s * 1000)

    def _batch(self, rows: int) -> _Batches:
        if (found := self.batches.get(rows)) is not None:
            return found
        if len(self.batches) >= BATCH_SIZES_MAX:
            rows = max((size for size in self.batches if size < rows), default=min(self.batches))
        return self.batches.setdefault(rows, _Batches())

    def statistics(self) -> dict[str, Any]:
        """Return the model's entry for Triton's statistics extension, without its name (times in ns).

        Source: triton-inference-server/server ``docs/protocol/extension_statistics.md``.
        """
        return {
            "last_inference": self.last_ms,
            "inference_count": self.inferences,
            "execution_count": self.executions,
            "inference_stats": {
                "success": _duration(self.success, self.request_us),
                "fail": _duration(sum(self.failures.values()), self.failed_us),
                "queue": _duration(self.count, self.queue_us),
                "compute_input": _duration(self.count, self.input_us),
                "compute_infer": _duration(self.count, self.run_us),
                "compute_output": _duration(self.count, self.output_us),
                "cache_hit": _duration(0, 0),  # there is no response cache
                "cache_miss": _duration(0, 0),
            },
            "batch_stats": [
                {
                    "batch_size": rows,
                    "compute_input": _duration(batches.runs, batches.input_us),
                    "compute_infer": _duration(batches.runs, batches.run_us),
                    "compute_output": _duration(batches.runs, batches.output_us),
                }
                for rows, batches in sorted(self.batches.items())
            ],
            "memory_usage": [],  # ONNX Runtime does not report it for each model
            "response_stats": {},  # only for models with several responses to a request
        }


_UNUSED = ModelMetrics()


class VersionCounts:
    """Requests that one model version has run at this site; rollouts are judged by them."""

    __slots__ = ("_taken", "asked", "errors", "invalid", "missed", "requests", "running", "shared_errors", "times")

    def __init__(self) -> None:
        self.requests = 0
        self.errors = 0
        self.invalid = 0
        self.asked = 0
        self.missed = 0
        self.shared_errors = 0
        self.running = 0
        self.times = Histogram(BOUNDS_S)
        self._taken = NO_COUNTS

    def take(self) -> RequestCounts:
        """Return what was counted since the last call."""
        counts = RequestCounts(self.requests, self.errors, tuple(self.times.counts), self.invalid)
        found, self._taken = counts.minus(self._taken), counts
        return found

    def note(self, outcome: RequestOutcome, *, keeps_failing: bool = False) -> None:
        """Count a run. One that was stopped, or refused because of load, by itself says nothing about the version."""
        # Code also passes on the 503 of a model that it calls.
        may_be_blameless = outcome.ending is Ending.OVERLOADED and outcome.model and outcome.model.kind.calls_models
        if outcome.ending in FAULTS or (keeps_failing and not may_be_blameless):
            self.note_failure()
        elif outcome.ending is Ending.ANSWERED:
            self.requests += 1
            self.times.note(outcome.took_s)
        elif outcome.ending is Ending.INVALID:  # the input does not fit the model
            self.invalid += 1

    def note_failure(self) -> None:
        """Count a run as an error. A version also fails if it only refuses, or all its clients give up."""
        self.requests += 1
        self.errors += 1


@dataclass(slots=True)
class ApplicationMetrics:
    """Inference requests of one application."""

    requests: int = 0
    errors: int = 0
    prompt_tokens: int = 0
    answer_tokens: int = 0
    estimated_tokens: int = 0
    target_met: int = 0
    target_missed: int = 0

    def add_tokens(self, usage: Usage) -> None:
        """Count the tokens of a request that the application has sent to this site, wherever it ran."""
        self.prompt_tokens += usage.prompt_tokens
        self.answer_tokens += usage.answer_tokens
        if usage.is_estimate:
            self.estimated_tokens += usage.prompt_tokens + usage.answer_tokens


class GatewayMetrics:
    """All counters of one gateway."""

    def __init__(self) -> None:
        self.requests = 0
        self.errors = 0
        self.forwarded = 0
        self.received = 0
        self.rerun = 0
        self.replayed = 0
        self.workers_lost = 0
        self.routing: Counter[str] = Counter(dict.fromkeys(DECISIONS, 0))
        """Routing decisions, see ``DECISIONS``."""
        self.fallbacks: Counter[tuple[str, str]] = Counter()
        """Requests by the model that they named and the one that has answered."""
        self.turned_away: Counter[str] = Counter()
        """Refused requests by what was wrong with their token."""
        self._models: dict[tuple[str, str], ModelMetrics] = {}
        self._applications: dict[str, ApplicationMetrics] = {}

    def of_application(self, name: str) -> ApplicationMetrics:
        """Return the counters of one application."""
        if (found := self._applications.get(name)) is not None:
            return found
        if len(self._applications) >= APPLICATIONS_MAX:
            name = OTHERS
        return self._applications.setdefault(name, ApplicationMetrics())

    def of(self, model: str, version: str) -> ModelMetrics:
        """Return the counters of one model version of the catalog."""
        name = (model, version)
        if (found := self._models.pop(name, None)) is None:
            found = ModelMetrics()
            if len(self._models) >= MODELS_MAX:
                del self._models[next(iter(self._models))]
        self._models[name] = found  # last, as the most recently used
        return found

    def statistics(self, model: str, version: str) -> dict[str, Any]:
        """Return ``ModelMetrics.statistics``, without creating counters for a model that has had no requests."""
        return self._models.get((model, version), _UNUSED).statistics()

    def render(self, gauges: Iterable[tuple[str, str, float]]) -> Iterator[str]:
        """Yield the metrics in the Prometheus text format, in small parts; ``gauges`` are (name, help, value)."""
        yield from self._model_families()
        yield from self._application_families()
        decisions = {f'decision="{name}"': count for name, count in self.routing.items()}
        yield metric_family("atoll_routing_total", "counter", "Decisions about other sites", decisions)
        for name, text in _TOTALS.items():
            yield metric_family(f"atoll_{name}_total", "counter", text, {"": getattr(self, name)})
        for name, text, now in gauges:
            yield metric_family(name, "gauge", text, {"": f"{now:g}"})

    def _model_families(self) -> Iterator[str]:
        models = {
            f'model="{_escape(name)}",version="{_escape(version)}"': counters
            for (name, version), counters in self._models.items()
        }
        for column, (name, text) in _COUNTERS.items():
            counts = {labels: getattr(model, column) for labels, model in models.items()}
            yield from metric_parts(name, "counter", text, counts)
        failures = {
            f'{labels},reason="{reason}"': count
            for labels, model in models.items()
            for reason, count in model.failures.items()
        }
        text = "Requests answered with an error"
        yield from metric_parts("nv_inference_request_failure", "counter", text, failures)
        for place, (name, text) in enumerate(_TIMES):
            times = {labels: model.times[place] for labels, model in models.items()}
            yield from metric_parts(name, "histogram", text, times)
        firsts = {labels: model.first_tokens for labels, model in models.items() if model.first_tokens is not None}
        text = "Time from a stream's arrival to its first token"
        yield from metric_parts("atoll_model_first_token_seconds", "histogram", text, firsts)
        runs = {
            f'{labels},requests="{size}"': count
            for labels, model in models.items()
            for size, count in model.sizes.items()
        }
        text = "Runs of the model by how many requests shared them"
        yield from metric_parts("atoll_model_runs_total", "counter", text, runs)

    def _application_families(self) -> Iterator[str]:
        for column, text in (
            ("requests", "Inference requests by application"),
            ("errors", "Of these, answered with an error"),
            ("prompt_tokens", "Tokens of the prompts that the application sent to this site, cached ones included"),
            ("answer_tokens", "Tokens of the answers to these prompts"),
            ("estimated_tokens", "Of the tokens of prompts and answers, those that are estimates"),
            ("target_met", "Requests that have met the application's latency target"),
            ("target_missed", "Requests that have missed it, or have failed"),
        ):
            counts = {
                f'application="{_escape(name)}"': getattr(application, column)
                for name, application in self._applications.items()
            }
            yield metric_family(f"atoll_application_{column}_total", "counter", text, counts)
        counts = {f'reason="{reason}"': count for reason, count in self.turned_away.items()}
        yield metric_family("atoll_turned_away_total", "counter", "Requests without a valid token", counts)
        counts = {f'model="{model}",fallback="{other}"': count for (model, other), count in self.fallbacks.items()}
        yield metric_family("atoll_fallbacks_total", "counter", "Requests that a fallback has answered", counts)


class QueueMetrics:
    """Waiting times and refusals by application and priority.

    Applications beyond ``fair_queue.APPLICATIONS_MAX`` count as one.
    """

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._waits: tuple[dict[str, Histogram], ...] = tuple({} for _ in PRIORITY_WEIGHTS)
        """By priority and application."""
        self._refused: Counter[tuple[str, Priority]] = Counter()

    def note(self, application: str, priority: Priority, wait_us: int) -> None:
        """Record that a request began to run here after ``wait_us`` microseconds."""
        waits = self._waits[priority]
        found = waits.get(application)
        if found is None:
            found = waits.setdefault(self._label(application), Histogram(REQUEST_BOUNDS_S))
        found.note(wait_us / 1e6)

    def refuse(self, application: str, priority: Priority) -> None:
        """Record that a request was refused because it would have waited too long."""
        self._refused[self._label(application), priority] += 1

    def render(self) -> Iterator[str]:
        """Yield the metrics in the Prometheus text format, in small parts."""
        waits = {
            _flow_labels(application, priority): histogram
            for priority in Priority
            for application, histogram in self._waits[priority].items()
        }
        refused = {_flow_labels(*flow): count for flow, count in self._refused.items()}
        about_waits = "Time of a request before its work began here"
        about_refused = "Requests refused because they would have waited too long"
        yield from metric_parts("atoll_queue_seconds", "histogram", about_waits, waits)
        yield from metric_parts("atoll_refused_total", "counter", about_refused, refused)

    def _label(self, application: str) -> str:
        if application not in self._names and len(self._names) >= fair_queue.APPLICATIONS_MAX:
            application = OTHERS
        self._names.add(application)
        return application


def _flow_labels(application: str, priority: Priority) -> str:
    return f'application="{application}",priority="{priority.name.lower()}"'


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
