"""The gateway's metrics for Prometheus and Triton's statistics extension: cumulative counters for each model."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from agent.catalog.rollout_gates import BOUNDS_S, NO_COUNTS, RequestCounts
from agent.drivers.histogram import REQUEST_BOUNDS_S, Histogram
from agent.serving.shared_memory_doorbell import RunStats

FAILURES = {503: "REJECTED", 499: "CANCELED", 504: "CANCELED", 500: "BACKEND"}
"""Triton's ``reason`` label by status; OTHER for any other status."""
VERSIONS_FAULT = (500, 504)
"""Statuses that count against a model version: it failed or took too long."""
MODELS_MAX = 1000
"""Model versions with counters; beyond this, the one that was used least recently is dropped."""
BATCH_SIZES_MAX = 128
"""Batch sizes counted for each model. Clients choose them freely, and each takes memory."""
APPLICATIONS_MAX = 300
"""Applications with counters: as many as a site may have tokens, and some other sites."""

DECISIONS = (
    "away", "retried", "retry refused", "hedged", "hedge won", "hedge refused", "left silent", "broken",
)  # fmt: skip
"""``away``: forwarded although this site could answer. ``retried``: sent to another site after a failure. ``hedged``: sent
to another site as the first was late. ``left silent``: the same because the first may be dead. ``broken``: a circuit
breaker opened."""

Family = tuple[str, str, str]
_COUNTERS: Mapping[str, Family] = {
    "success": ("nv_inference_request_success", "counter", "Requests answered"),
    "inferences": ("nv_inference_count", "counter", "Inferences run here, each row of a batch one"),
    "executions": ("nv_inference_exec_count", "counter", "Runs of the model, each of one or more"),
    "request_us": ("nv_inference_request_duration_us", "counter", "Time to answer"),
    "queue_us": ("nv_inference_queue_duration_us", "counter", "Time before the work began"),
    "input_us": ("nv_inference_compute_input_duration_us", "counter", "Time to make the inputs"),
    "run_us": ("nv_inference_compute_infer_duration_us", "counter", "Time inside the model"),
    "output_us": ("nv_inference_compute_output_duration_us", "counter", "Time to write the answer"),
    "prompt_tokens": (
        "atoll_prompt_tokens_total",
        "counter",
        "Tokens that language models read here",
    ),
    "answer_tokens": (
        "atoll_answer_tokens_total",
        "counter",
        "Tokens that language models wrote here",
    ),
}
_TIMES: tuple[tuple[str, str], ...] = (
    ("atoll_model_request_seconds", "Time from a request's arrival to its answer"),
    ("atoll_model_queue_seconds", "Time of a request before its work began here"),
    ("atoll_model_compute_seconds", "Time of a request inside the model here"),
)
_BATCHES = "atoll_model_runs_total"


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
    executions: int = 0
    last_ms: int = 0
    """Time of the last response, Unix milliseconds; 0 before the first."""
    failures: Counter[str] = field(default_factory=Counter)
    failed_us: int = 0
    sizes: Counter[int] = field(default_factory=Counter)
    """Runs by the number of requests in them, which a worker's slots limit."""
    batches: dict[int, _Batches] = field(default_factory=dict)
    """Runs by number of rows; beyond ``BATCH_SIZES_MAX`` sizes, a run counts for the next smaller one."""
    times: tuple[Histogram, ...] = field(
        default_factory=lambda: tuple(Histogram(REQUEST_BOUNDS_S) for _ in _TIMES)
    )
    """Histograms in the order of ``_TIMES``."""

    def succeeded(self, took_s: float, now_s: float, ran: RunStats) -> None:
        """Count a request that was answered at ``now_s`` (Unix seconds).

        ``ran.run_us`` is 0 if another site ran it.
        """
        self.success += 1
        self.request_us += round(took_s * 1e6)
        self.last_ms = round(now_s * 1000)
        whole, queue, compute = self.times
        whole.note(took_s)
        if not ran.run_us:
            return
        self.count += 1
        self.inferences += ran.rows
        self.queue_us += ran.queue_us
        self.input_us += ran.input_us
        self.run_us += ran.run_us
        self.output_us += ran.output_us
        self.prompt_tokens += ran.prompt_tokens
        self.answer_tokens += ran.answer_tokens
        queue.note(ran.queue_us / 1e6)
        compute.note(ran.run_us / 1e6)
        if ran.is_first:
            self.executions += 1
            self.sizes[ran.together] += 1
            self._batch(ran.rows_together).ran(ran)

    def failed(self, status: int, took_s: float, now_s: float) -> None:
        """Count a request that ended with an error at ``now_s`` (Unix seconds)."""
        self.failures[FAILURES.get(status, "OTHER")] += 1
        self.failed_us += round(took_s * 1e6)
        self.last_ms = round(now_s * 1000)

    def _batch(self, rows: int) -> _Batches:
        if rows not in self.batches and len(self.batches) >= BATCH_SIZES_MAX:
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


class VersionCounts:
    """Requests that one model version has run at this site; rollouts are judged by them."""

    __slots__ = ("_taken", "errors", "invalid", "requests", "times")

    def __init__(self) -> None:
        self.requests = 0
        self.errors = 0
        self.invalid = 0
        self.times = Histogram(BOUNDS_S)
        self._taken = NO_COUNTS

    def take(self) -> RequestCounts:
        """Return what was counted since the last call."""
        counts = RequestCounts(self.requests, self.errors, tuple(self.times.counts), self.invalid)
        found, self._taken = counts.minus(self._taken), counts
        return found

    def note(self, status: int, took_s: float, *, is_lost: bool = False) -> None:
        """Count a run, or a request that was lost with a worker. Errors caused by load do not count."""
        if status in VERSIONS_FAULT or is_lost:
            self.requests += 1
            self.errors += 1
        elif status == 200:  # noqa: PLR2004 - answered
            self.requests += 1
            self.times.note(took_s)
        elif status == 400:  # noqa: PLR2004 - the input does not fit the model
            self.invalid += 1


@dataclass(slots=True)
class ApplicationMetrics:
    """Inference requests of one application."""

    requests: int = 0
    errors: int = 0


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
        self.turned_away: Counter[str] = Counter()
        """Refused requests by what was wrong with their token."""
        self._models: dict[tuple[str, str], ModelMetrics] = {}
        self._applications: dict[str, ApplicationMetrics] = {}

    def of_application(self, name: str) -> ApplicationMetrics:
        """Return the counters of one application."""
        if name not in self._applications and len(self._applications) >= APPLICATIONS_MAX:
            name = "others"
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

    def render(self, gauges: Iterable[tuple[str, str, float]]) -> str:
        """Return the metrics in the Prometheus text format; ``gauges`` are (name, help, value)."""
        lines: list[str] = []
        for column, (name, kind, help_text) in _COUNTERS.items():
            lines += (f"# HELP {name} {help_text}", f"# TYPE {name} {kind}")
            lines += (
                f"{name}{_labels(model)} {getattr(counters, column)}"
                for model, counters in self._models.items()
            )
        name = "nv_inference_request_failure"
        lines += (f"# HELP {name} Requests answered with an error", f"# TYPE {name} counter")
        lines += (
            f"{name}{_labels(model, reason)} {count}"
            for model, counters in self._models.items()
            for reason, count in counters.failures.items()
        )
        lines += self._render_times()
        lines += self._render_applications()
        name = "atoll_routing_total"
        lines += (f"# HELP {name} Decisions about other sites", f"# TYPE {name} counter")
        lines += (
            f'{name}{{decision="{decision}"}} {count}' for decision, count in self.routing.items()
        )
        totals = (
            ("atoll_requests_total", "Inference requests taken", self.requests),
            ("atoll_errors_total", "Inference requests answered with an error", self.errors),
            ("atoll_forwarded_total", "Requests answered by another site", self.forwarded),
            ("atoll_received_total", "Requests taken from other sites", self.received),
            (
                "atoll_replayed_total",
                "Requests answered as before, by their idempotency key",
                self.replayed,
            ),
            ("atoll_rerun_total", "Requests run again because their worker ended", self.rerun),
            ("atoll_workers_lost_total", "Model workers that ended", self.workers_lost),
        )
        for name, help_text, value in totals:
            lines += (f"# HELP {name} {help_text}", f"# TYPE {name} counter", f"{name} {value}")
        for name, help_text, gauge in gauges:
            lines += (f"# HELP {name} {help_text}", f"# TYPE {name} gauge", f"{name} {gauge:g}")
        return "\n".join(lines) + "\n"

    def _render_times(self) -> Iterator[str]:
        for place, (name, help_text) in enumerate(_TIMES):
            yield from (f"# HELP {name} {help_text}", f"# TYPE {name} histogram")
            for model, counters in self._models.items():
                yield from counters.times[place].lines(name, f"{_pairs(model)},")
        yield f"# HELP {_BATCHES} Runs of the model by how many requests shared them"
        yield f"# TYPE {_BATCHES} counter"
        for model, counters in self._models.items():
            for size, runs in counters.sizes.items():
                yield f'{_BATCHES}{{{_pairs(model)},requests="{size}"}} {runs}'

    def _render_applications(self) -> Iterator[str]:
        for column, help_text in (
            ("requests", "Inference requests by application"),
            ("errors", "Of these, answered with an error"),
        ):
            name = f"atoll_application_{column}_total"
            yield from (f"# HELP {name} {help_text}", f"# TYPE {name} counter")
            for application, counters in self._applications.items():
                yield f'{name}{{application="{_escape(application)}"}} {getattr(counters, column)}'
        name = "atoll_turned_away_total"
        yield from (f"# HELP {name} Requests without a fitting token", f"# TYPE {name} counter")
        for reason, count in self.turned_away.items():
            yield f'{name}{{reason="{reason}"}} {count}'


def _labels(model: tuple[str, str], reason: str | None = None) -> str:
    extra = "" if reason is None else f',reason="{reason}"'
    return f"{{{_pairs(model)}{extra}}}"


def _pairs(model: tuple[str, str]) -> str:
    return f'model="{_escape(model[0])}",version="{_escape(model[1])}"'


def _escape(text: str) -> str:
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")
