"""What a site says of itself: ``GET /1/status``, and the questions ``status`` and ``report``."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.models import GpuUse, LocalModel


class MemberCounts(JsonObject):
    """The number of sites in each state, this one included."""

    suspect: int
    left: int
    dead: int
    alive: int


class Process(JsonObject):
    """One of the site's processes."""

    name: str
    pid: int | None
    state: str
    restarts: int
    rss_bytes: int | None
    worker: int | None = None
    """The index of a shared model worker. Only those have the keys from here to ``runtime``."""
    is_up: bool = False
    device: str = ""
    """The accelerators that it sees; empty: any."""
    providers: Sequence[str] = ()
    models: int = 0
    loading: int = 0
    runtime: str = ""
    sandbox: str = ""
    text_bytes: int | None = None
    """The memory of a language model's texts, once it has any."""
    text_bytes_max: int = 0


class SiteState(JsonObject):
    """Who the site is, and how it fares."""

    site: str
    name: str
    cluster: str
    region: str
    tier: str
    jurisdiction: str
    version: str
    python: str = ""
    """Such as ``3.14``. Sites of 0.5 and older do not say it."""
    uptime_s: float
    boot_epoch: int
    needs_restart: Sequence[str]
    """The keys of changed settings that are not in effect yet."""
    state: str
    """``starting``, ``ready``, ``isolated`` or ``draining``."""
    reasons: list[str]
    fleet_problems: dict[str, str]
    """For some of the reasons, a sentence that is the same at all sites."""
    members: MemberCounts
    processes: list[Process]


class VersionDrift(JsonObject):
    """One piece of firmware or software against its baseline."""

    name: str
    state: str
    found: str
    expected: str


class HardwareSummary(JsonObject):
    """What the machine is."""

    profile: str
    title: str
    why: str
    providers: list[str]
    cores: int
    capacity: float
    findings: list[str]
    machine: str
    versions: dict[str, str]
    drift: list[VersionDrift]


class Throttling(JsonObject):
    """How far the site sheds load; ``step`` is 1 to 3."""

    step: int
    reason: str


class SensorReadings(JsonObject):
    """None means unknown, or no throttling. Earlier releases tell none of them."""

    temperature_c: float | None = None
    power_w: float | None = None
    throttling: Throttling | None = None


class HardwareStatus(SensorReadings):
    """The machine's part of the status."""

    hardware: HardwareSummary


class ModelsStatus(JsonObject):
    """The part of the status about serving."""

    models: list[LocalModel]
    gpus: Sequence[GpuUse] = ()
    http: str
    """``host:port``."""
    http_certificate: str = ""
    """A path; empty: the port has no TLS."""
    is_token_required: bool = False


class RequestFigures(JsonObject):
    """Requests that have ended at one site: those of its applications, wherever they ran, and forwarded ones."""

    count: int
    per_second: float
    failed: int
    """With a status of 500 to 599."""
    rejected: int
    """With a status of 400 to 499."""
    p50_ms: float | None
    """Of the successful requests, from their arrival to the end of their response; None without any."""
    p99_ms: float | None


class ModelTraffic(RequestFigures):
    """The requests for all versions of one model."""

    name: str


class SiteRequests(JsonObject):
    """The requests of about the last minute."""

    not_measured: str
    """Why there are no figures, and so none of the other keys; empty if there are."""
    window_s: float = 0.0
    """The time that the figures cover."""
    age_s: float = 0.0
    """The time since the end of that window."""
    total: RequestFigures | None = None
    models: Sequence[ModelTraffic] = ()
    """Those with failed requests first, then the busiest."""
    has_all_models: bool = False
    """A model that is not listed had no requests."""


class RequestsStatus(JsonObject):
    """The part of the status about requests. Releases up to 0.5 lack it."""

    requests: SiteRequests | None = None


class JobBrief(JsonObject):
    """A training job, as far as the status prints it."""

    id: str
    state: str
    epoch: int
    round: int
    rounds: int
    aggregator: str | None


class JobsStatus(JsonObject):
    """The part of the status about training."""

    jobs: Sequence[JobBrief]


class Certificate(JsonObject):
    """The site's certificate, also the answer to a renewal. Times are Unix seconds."""

    expires_at: float
    begins_at: float
    renew_at: float
    renewed_by: str
    problem: str


class TrustSummary(JsonObject):
    """The site's copy of the trust log."""

    height: int
    head: str
    revoked: int
    forked_at: int | None
    doubt: str
    """Why the log may be older than it was."""


class TrustStatus(JsonObject):
    """The part of the status about keys."""

    certificate: Certificate
    trust: TrustSummary


class Network(JsonObject):
    """How other sites reach this one."""

    hidden: bool
    """It accepts no connections."""
    homes: list[str]
    """Its connected home relays."""
    guests: int
    """The sites whose home relay it is."""


class Link(JsonObject):
    """What the site has measured of its links."""

    setting: str
    round_trip_ms: float | None
    """To the nearest member."""
    distant_sites: int


class Traffic(JsonObject):
    """The traffic with other sites since the first of the month."""

    month: str
    sent_bytes: int
    received_bytes: int


class GossipCounts(JsonObject):
    """Datagrams since the start; the last two count statements."""

    sent: int
    received: int
    dropped: int
    """Not authentic, not new, or no message."""
    limited: int
    """Of members that send too many."""
    malformed: int
    forged: int


class DiscoveryAttempts(JsonObject):
    """How often an address from one source has had one outcome."""

    source: str
    cause: str
    count: int


class MdnsCounts(JsonObject):
    """Announcements and packets of multicast DNS since the start."""

    taken: int
    strangers: int
    malformed: int
    unresolved: int
    conflicts: int
    packets: int
    packets_foreign: int
    packets_excess: int


class DiscoveryCounts(JsonObject):
    """The search for other sites. All counts except ``hints`` only rise."""

    hints: int
    turned_away: int
    attempts: list[DiscoveryAttempts]
    mdns: MdnsCounts | None = None


class MeshStatus(JsonObject):
    """The part of the status about other sites. Earlier releases lack the first three keys."""

    network: Network | None = None
    link: Link | None = None
    traffic: Traffic | None = None
    gossip: GossipCounts
    discovery: DiscoveryCounts


class StoreStatus(JsonObject):
    """What is wrong with the database; empty is good."""

    store: list[str]


class WitnessWait(JsonObject):
    """Whether a restored site still waits for its witnesses."""

    is_waiting: bool


class WitnessesStatus(JsonObject):
    """The part of the status about witnesses."""

    witnesses: WitnessWait


class LoopLag(JsonObject):
    """How late the timers of the control process were."""

    samples: int
    over_50_ms: int
    longest_ms: float


class LoopStatus(JsonObject):
    """The part of the status about the event loop."""

    loop_lag: LoopLag


class Clock(JsonObject):
    """This site's clock beside the members'."""

    clock_ahead_s: float = 0.0
    """Of the median member; negative: behind."""
    clocks_heard: int = 0
    """The members that have told theirs lately."""


class Status(
    SiteState,
    HardwareStatus,
    ModelsStatus,
    RequestsStatus,
    JobsStatus,
    TrustStatus,
    MeshStatus,
    StoreStatus,
    WitnessesStatus,
    LoopStatus,
    Clock,
):
    """The state of one site. Each part of the daemon gives the keys of one base class."""


class ReportedModel(JsonObject):
    """A model in a site's report."""

    name: str
    version: str
    state: str


class DiskSpace(JsonObject):
    """The disk of the site's state."""

    free_bytes: int
    total_bytes: int


class Report(SensorReadings):
    """What every member may know of a site. A key that ``Status`` has too means the same."""

    site: str
    name: str
    region: str
    tier: str
    jurisdiction: str
    version: str
    state: str
    uptime_s: float
    members: MemberCounts
    hardware: HardwareSummary | None = None
    certificate: Certificate
    clock_ahead_s: float
    traffic: Traffic | None = None
    boot_epoch: int | None = None
    reasons: list[str]
    """Those that are the site's own."""
    fleet_problems: Sequence[str] = ()
    load: float
    cpu_share: float | None = None
    models: list[ReportedModel]
    disk: DiskSpace
