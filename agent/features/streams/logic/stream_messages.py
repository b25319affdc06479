"""Messages between the control process and the stream worker."""

from dataclasses import dataclass
from typing import Annotated, Final, Literal

from agent.wire.documents.stream import Stream
from agent.wire.messagepack_codec import AtMost, Tagged

MESSAGE_BYTES_MAX: Final = 15 << 20
"""Room for the longest settings and streams."""
_Json = Annotated[bytes, AtMost(MESSAGE_BYTES_MAX)]
RunState = Literal["starting", "running", "paused", "failing"]


@dataclass(frozen=True, slots=True)
class StreamWorkerSettings:
    """The first message to the worker. It is sent again whenever it changes."""

    site: str
    sections: _Json
    """The sections of the site's settings that the worker needs."""
    runs: tuple[tuple[Stream, str], ...]
    """Each stream with the name of one source that it reads."""
    rate_share: float = 1.0
    """The share of their frame rates that heat and power allow; 0 pauses all streams."""
    collected: tuple[str, ...] = ()
    """The models whose inputs a data set keeps."""
    normal_answers: tuple[tuple[str, ...], ...] = ()
    """For each of ``runs``, the answers that mean a device is well."""
    person_fields: tuple[str, ...] = ()
    """The ``person`` of each data set that collects."""
    restored_s: float = 0.0
    """When the site was restored, as Unix time; 0 unless one of its streams is older than that."""


@dataclass(frozen=True, slots=True)
class ReportRequest:
    """Asks for a ``StreamReport``, which also shows that the worker does not hang."""


@dataclass(frozen=True, slots=True)
class StreamProblem:
    """Becomes a health finding. Other sites may read evidence and remedy, so they hold no address and no data."""

    code: str
    evidence: str
    remedy: str = ""
    private: str = ""
    """An error that may repeat data. Only the site's own operator sees it, in place of the remedy."""
    is_advice: bool = False
    """The stream may be right all the same, so it counts as running."""


@dataclass(frozen=True, slots=True)
class DeviceCounts:
    """The devices of a run by their states. Each counts once, in the first state that applies."""

    alarm: int = 0
    silent: int = 0
    sensor_fault: int = 0
    unknown: int = 0
    """The model has not judged them, or cannot now."""
    normal: int = 0
    revision: int = 0
    """Grows whenever the first three change, so that a page knows when to ask for their names."""


@dataclass(frozen=True, slots=True)
class RunStatus:
    """One stream on one source. The counters begin with the run."""

    stream: str
    source: str
    state: RunState = "starting"
    problems: tuple[StreamProblem, ...] = ()
    version: str = ""
    """The model's version that answered last."""
    served_by: str = ""
    fps: float = 0.0
    """Frames or windows a second that were analysed recently."""
    lag_s: float = 0.0
    """Median of recent times from the arrival of a frame or reading until its events were stored."""
    analysed: int = 0
    still: int = 0
    skipped: int = 0
    damaged: int = 0
    failed: int = 0
    events: int = 0
    devices: int = 0
    silent_devices: int = 0
    device_states: DeviceCounts | None = None


@dataclass(frozen=True, slots=True)
class StreamReport:
    """The state of the worker."""

    runs: tuple[RunStatus, ...]
    delivery: _Json
    """The state of the outbox and the sinks."""


@dataclass(frozen=True, slots=True)
class AuditRequest:
    """Asks for an entry in the audit log, before events go to a public sink."""

    number: int
    decision: Annotated[bytes, AtMost(MESSAGE_BYTES_MAX)]
    """A packed ``Decision``."""


@dataclass(frozen=True, slots=True)
class AuditReply:
    """The entry is on disk if ``status`` is 200."""

    number: int
    status: int
    error: str = ""


TO_STREAM_WORKER: Final = Tagged({1: StreamWorkerSettings, 2: ReportRequest, 3: AuditReply})
FROM_STREAM_WORKER: Final = Tagged({1: StreamReport, 2: AuditRequest})
