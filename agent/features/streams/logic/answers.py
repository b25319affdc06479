"""The answers about streams, sources and devices. The stream worker makes some of them."""

from collections.abc import Mapping, Sequence
from typing import Any

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.streams import CountPage, LatestEvents, ShownEvent, SinkRow, StreamRow


class ModelOfStream(JsonObject):
    """What ``atoll apply`` checks a stream against."""

    metadata: str
    """The model's; empty if no site tells it."""
    has_frames: bool
    """A matching source of this site has frames."""


class CountingSites(JsonObject):
    """This site's name, and those of all sites that may have totals."""

    site: str
    fleet: list[str]


class FleetCounts(JsonObject):
    """What ``atoll stream counts --json`` prints."""

    sites: list[CountPage]
    silent: dict[str, str]
    """Why each of the other sites has given no answer."""
    unanswered: list[Unanswered]


class FleetStream(StreamRow):
    """A row in the web UI's table of streams."""

    site: str
    dropped: int | None
    delivery: SinkRow | None


class FleetParts(JsonObject):
    """What the sites have answered to the web UI. It has the one key that was asked for."""

    streams: Sequence[FleetStream] = ()
    totals: Sequence[CountPage] = ()
    latest: Sequence[LatestEvents] = ()


class FleetListing(FleetParts):
    """The same with the sites that were asked. It is empty until they have answered."""

    missing: Sequence[str] = ()
    site_count: int = 0
    asked: int = 0
    metered: Sequence[str] = ()
    unanswered: Sequence[Unanswered] = ()


class Shapes(JsonObject):
    """A source's lines and zones by name, with their points in shares of the picture, and each line's inside."""

    lines: dict[str, Any]
    zones: dict[str, Any]
    inside: Mapping[str, str]


class SourceShapes(Shapes):
    """The shapes in effect."""

    configured: Shapes
    """Those of the settings."""
    warnings: list[str]


class DeviceState(JsonObject):
    """One device of a source."""

    device: str
    state: str
    """``alarm``, ``silent``, ``sensor_fault``, ``unknown`` or ``normal``."""
    answer: str | None
    since: float | None
    """When the model began to give that answer."""
    alive: bool
    silent_s: float | None
    failing: bool
    """A sensor has a fault."""
    missing: list[str]
    frozen: Sequence[str]
    """Both name fields."""


class Devices(JsonObject):
    """The most urgent devices of a source. The worker's answer is empty if there are none."""

    devices: Sequence[DeviceState] = ()
    matching: int = 0
    normal: Sequence[str] = ()
    """The answers that mean a device is well."""
    now: float = 0


class Snapshot(JsonObject):
    """A picture in base64, if there is one."""

    jpeg: str | None


class Events(JsonObject):
    """Some events of a source."""

    events: list[ShownEvent]


class FoundObject(JsonObject):
    """An object that the model has found, with its box in shares of the picture."""

    class_: str
    box: list[float]


class LatestFrame(Snapshot):
    """The frame that was analysed last."""

    at: float = 0
    boxes: Sequence[FoundObject] = ()


class SourceView(LatestFrame, Devices, Events):
    """A source's present picture or its devices."""

    utc_offset_s: float
    shapes: SourceShapes
    is_metered: bool
    snapshot_hours: float


class Curve(JsonObject):
    """The readings of one field."""

    name: str
    points: Sequence[tuple[float, float]]
    gaps: Sequence[tuple[float, float]]


class Period(JsonObject):
    """A time with one class. ``until`` is None while it lasts."""

    name: str
    since: float
    until: float | None


class DeviceCurves(JsonObject):
    """What is drawn of a device."""

    curves: list[Curve]
    alarms: list[Period]
    failures: list[Period]


class DeviceFacts(JsonObject):
    """A device's state, and where its readings are kept."""

    state: DeviceState | None
    now: float
    is_metered: bool
    normal: Sequence[str]
    dataset: str | None
    takes_logs: bool
    is_cut: bool
    """The data set has more readings than are shown."""
    dataset_problem: str


class DeviceView(DeviceFacts, DeviceCurves, Events):
    """The page of one device."""


class TriedRow(JsonObject):
    """A reading, with its ``values`` or the reason why it is ``left_out``."""

    at: float
    device: str
    values_: Any = None
    left_out: str = ""


class TriedStream(JsonObject):
    """What a stream's model gets of the readings."""

    stream: str
    model: str
    rows: list[TriedRow]
    problem: str


class TriedReadings(JsonObject):
    """The last readings of a source."""

    rows: list[TriedRow]
    clock_problems: dict[str, str]
    streams: list[TriedStream]


class SourceFault(JsonObject):
    """The fields of ``Fault``."""

    cause: str
    evidence: str
    remedy: str


class SourceDryRun(JsonObject):
    """The result of ``atoll source try``: a ``fault``, a picture, or a reading with the keys of ``TriedReadings``."""

    source: str = ""
    fault: SourceFault | None = None
    message: str = ""
    codec: str = ""
    rate_per_s: float = 0
    cpu_percent: float = 0
    damaged: int = 0
    topic: str = ""
    reading: Any = None
    width: int = 0
    height: int = 0
    jpeg: str = ""
    """In base64. The command saves it as ``file``."""
    file: str = ""


class StreamDryRun(JsonObject):
    """The result of ``atoll stream try``. The command adds the keys that have a default."""

    stream: str = ""
    source: str | None = None
    model: str
    model_ms: float
    analysed: int
    still: int
    damaged: int
    classes: list[str]
    events: Mapping[str, int]
    events_file: str = ""
    video_file: str = ""
