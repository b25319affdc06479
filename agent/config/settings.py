"""The settings of one site: every key of ``atoll.toml``, declared once.

A section of the file is a dataclass; a key is a field with its rules and its default. What each
means is in ``example.toml``. Sizes are in bytes, times in seconds; ``0`` means automatic or
unlimited where it says so there.
"""

import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Literal

from agent.bundles.code_bundle import PROCESSES_MAX, RANKS_MAX
from agent.config.field_validators import (
    IS_GROUP_ROLE,
    IS_HEADER,
    IS_JURISDICTION,
    IS_MODEL_OR_EMPTY,
    IS_MODEL_OR_STAR,
    IS_NAME,
    IS_NAME_OR_STAR,
    IS_SERVER_NAME,
    IS_VARIABLE,
    IsHostPort,
    absolute_path,
    application_weight,
    basic_user,
    daily_hours,
    host_name,
    host_with_any_port,
    is_loopback,
    mail_address,
    map_place,
    named_keys,
    network_interface,
    page_url,
    program_name,
    proxy_exception,
    proxy_url,
    read_named_keys,
    read_place,
    receiver_url,
    server_url,
    split_host_port,
    trusted_network,
    webhook_url,
)
from agent.config.stream_settings import SINKS_MAX, SOURCES_MAX, SinkPart, SourcePart
from agent.drivers.network.virtual_interfaces import BRIDGES
from agent.foundation.toml_reading import Between, Each, Keys, LengthLimit
from agent.serving.fair_queue import APPLICATIONS_MAX
from agent.serving.model_worker_assignment import WORKERS_MAX
from agent.training.data_statistics.request import Columns
from agent.training.privacy_floor import PrivacyFloor
from agent.training.trainer_messages import LocalData
from agent.wire.internal.learning_messages import LABELLED, CollectionTerms
from agent.wire.limits import (
    ADDRESSES_MAX,
    ALERT_RECEIVERS_MAX,
    RELAY_PLACE_CHARS_MAX,
    RELAY_PLACES_MAX,
    UPSTREAM_SERVERS_MAX,
)
from agent.wire.worker_settings import DeviceSettings

STATE_DIR = Path("/var/lib/atoll")
RUNTIME_DIR = Path("/run/atoll")

NO_PATH = Path()
"""The path of a data set that names none. ``SiteSettings`` replaces it if the data set collects."""
DATASETS_MAX = 256
"""Each is a line in every job's eligibility check."""
NO_PROXY_MAX = 256
"""Each is compared at every new connection; companies list some dozens."""
PEOPLE_MAX = 64
"""In a list of keys; all are compared at each use."""
PLACES_MAX = 1000
"""More towns than a map shows apart."""
RUN_THREADS_MAX = 64
"""Threads of one run of a model: its operators are too small to divide among more."""
SANDBOX_PATHS_MAX = 64
"""A driver needs a few, and a folder counts as one."""
SMTPS_PORT = 465
"""For TLS from the start (RFC 8314, section 3.3)."""
UPSTREAMS_MAX = 32
"""More servers than run beside one site."""
UPSTREAM_REQUESTS_MAX = 64
"""Each takes four open files in the gateway, which may have 1,024 outside systemd."""


def _is_consent(text: str) -> str | None:
    if re.fullmatch(r"([^:\s]+:([0-9a-f]{64}|back))?", text):
        return None
    return "names no package; write the line that `atoll upgrade digest FILE` prints"


@dataclass(frozen=True, slots=True)
class SitePart:
    """``[site]``: who this site is and where it keeps its state."""

    name: Annotated[str | None, IS_NAME] = None
    state_dir: Annotated[Path, absolute_path] = STATE_DIR
    runtime_dir: Annotated[Path | None, absolute_path] = None


@dataclass(frozen=True, slots=True)
class FleetPart:
    """``[fleet]``: which documents of the catalog set this site's settings, and which settings they may set."""

    labels: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_NAME)] = ()
    delegate: Annotated[tuple[str, ...], LengthLimit(256)] = ()
    paths: Annotated[tuple[Path, ...], LengthLimit(64), Each(absolute_path)] = ()
    move_to: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_JURISDICTION)] = ()


@dataclass(frozen=True, slots=True)
class UpgradesPart:
    """``[upgrades]``: whether an admin's signature is enough to replace the agent here."""

    needs_consent: bool = False
    consent: Annotated[str, _is_consent] = ""

    @property
    def only(self) -> str | None:
        """The one change of version that may be made; empty: none; None: any that an admin has signed."""
        return self.consent if self.needs_consent else None


@dataclass(frozen=True, slots=True)
class ListenPart:
    """``[listen]``: the addresses and ports of this site."""

    http_host: Annotated[str, host_name] = "127.0.0.1"
    http_tokens: Literal["auto", "always", "never"] = "auto"
    http_certificate: Annotated[Path | None, absolute_path] = None
    http_key: Annotated[Path | None, absolute_path] = None
    http_port: Annotated[int, Between(1, 65_535)] = 8000
    http_names: Annotated[tuple[str, ...], LengthLimit(16), Each(host_name)] = ()
    grpc_port: Annotated[int, Between(0, 65_535)] = 8001
    metrics_port: Annotated[int, Between(0, 65_535)] = 8002
    mesh_host: Annotated[str, host_name] = "auto"
    mesh_port: Annotated[int, Between(1, 65_535)] = 7411
    data_port: Annotated[int, Between(1, 65_535)] = 7412
    announce: Annotated[tuple[str, ...], LengthLimit(ADDRESSES_MAX), Each(host_with_any_port)] = ()

    @property
    def is_local(self) -> bool:
        """Whether only programs of this machine can be applications."""
        return is_loopback(self.http_host)

    @property
    def is_token_required(self) -> bool:
        """Whether applications need a token."""
        return self.http_tokens == "always" or (self.http_tokens == "auto" and not self.is_local)


@dataclass(frozen=True, slots=True)
class NetworkPart:
    """``[network]``: how this site reaches others through firewalls, proxies and relays."""

    inbound: bool = True
    proxy: Annotated[str | None, proxy_url] = None
    proxy_user: Annotated[str | None, LengthLimit(256), basic_user] = None
    proxy_password_file: Annotated[Path | None, absolute_path] = None
    no_proxy: Annotated[tuple[str, ...], LengthLimit(NO_PROXY_MAX), Each(proxy_exception)] = ()
    relay_in: Annotated[
        tuple[str, ...], LengthLimit(RELAY_PLACES_MAX), Each(IS_JURISDICTION), Each(LengthLimit(RELAY_PLACE_CHARS_MAX))
    ] = ()


@dataclass(frozen=True, slots=True)
class RelayPart:
    """``[relay]``: what this site does for members that others cannot call."""

    enabled: bool = True
    sites_max: Annotated[int, Between(1, 2000)] = 500
    bytes_per_s: Annotated[int, Between(0, 1 << 40)] = 0


@dataclass(frozen=True, slots=True)
class DiscoveryPart:
    """``[discovery]``: how other sites are found. All ways are tried at once."""

    mdns: bool = True
    interfaces: Annotated[tuple[str, ...], LengthLimit(16), Each(network_interface)] = ()
    deny_interfaces: Annotated[tuple[str, ...], LengthLimit(32), Each(network_interface)] = BRIDGES
    seeds: Annotated[tuple[str, ...], LengthLimit(64), Each(IsHostPort())] = ()


@dataclass(frozen=True, slots=True)
class MembershipPart:
    """``[membership]``: what the links between the sites are like."""

    link: Literal["lan", "wan", "metered"] = "lan"
    transfers: Annotated[str, daily_hours] = "22:00-06:00"
    expected_sites: Annotated[int, Between(1, 10_000)] = 16


@dataclass(frozen=True, slots=True)
class ModelCodePart:
    """``[serving.code]``: models that are Python code, and what their processes may take."""

    allowed: Literal["none", "approved", "signers"] = "approved"
    processes: Annotated[int, Between(0, 64)] = 0
    memory_mib: Annotated[int, Between(100, 1 << 24)] = 1000
    log_mib: Annotated[int, Between(5, 1024)] = 10


@dataclass(frozen=True, slots=True)
class LlamaServerPart:
    """``[serving.llama_server]``: llama.cpp's server, which runs GGUF files as they are."""

    program: Annotated[str, program_name] = "llama-server"
    requests: Annotated[int, Between(1, UPSTREAM_REQUESTS_MAX)] = 4
    options: Annotated[tuple[str, ...], LengthLimit(64)] = ()

    def find_program(self) -> str:
        """Return the program's own path, without links; empty if it is not installed."""
        found = self.program and shutil.which(self.program)
        return str(Path(found).resolve()) if found else ""


@dataclass(frozen=True, slots=True)
class ServingPart:
    """``[serving]``: inference at this site."""

    request_bytes_max: Annotated[int, Between(64 << 10, 256 << 20)] = 16 << 20
    slots: Annotated[int, Between(1, 256)] = 16
    threads: Annotated[int, Between(0, 512)] = 0
    threads_per_run: Annotated[int, Between(0, RUN_THREADS_MAX)] = 0
    fuse_operators: bool | None = None
    workers: Annotated[int, Between(0, WORKERS_MAX)] = 0
    server_name: Annotated[str, IS_SERVER_NAME] = "atoll"
    batch_rows_max: Annotated[int, Between(1, 64)] = 64
    batch_models: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_MODEL_OR_STAR)] = ()
    batch_delay_ms: Annotated[float, Between(0.0, 1000.0)] = 0.0
    batch_preferred: Annotated[tuple[int, ...], LengthLimit(8), Each(Between(2, 64))] = ()
    queue_max_s: Annotated[float, Between(0.0, 60.0)] = 1.0
    text_max_s: Annotated[float, Between(60.0, 86_400.0)] = 3600.0
    text_memory_bytes: Annotated[int, Between(0, 1 << 50)] = 0
    shares: Annotated[tuple[str, ...], LengthLimit(APPLICATIONS_MAX), Each(application_weight)] = ()
    sessions_bytes: Annotated[int, Between(0, 1 << 50)] = 0
    blob_bytes_per_s: Annotated[int, Between(0, 1 << 40)] = 0
    gpu_memory_bytes: Annotated[int, Between(0, 1 << 50)] = 0
    worker_memory_bytes: Annotated[int, Between(0, 1 << 50)] = 0
    code: ModelCodePart = field(default_factory=ModelCodePart)
    llama_server: LlamaServerPart = field(default_factory=LlamaServerPart)


@dataclass(frozen=True, slots=True)
class StoragePart:
    """``[storage]``: the disk that models, and the parameters and updates of jobs, take."""

    blob_bytes_max: Annotated[int, Between(0, 1 << 50)] = 0
    blob_reserve_bytes: Annotated[int, Between(1 << 20, 1 << 50)] = 64 << 20
    unnamed_blob_s: Annotated[float, Between(60.0, 2_592_000.0)] = 3600.0
    outbox_mib: Annotated[int, Between(1, 1 << 20)] = 256


@dataclass(frozen=True, slots=True)
class CodePart:
    """``[training.code]``: what the own code of a job may take at this site."""

    minutes: Annotated[float, Between(0.1, 10_000)] = 60.0
    memory_mib: Annotated[int, Between(200, 1 << 24)] = 4000
    disk_mib: Annotated[int, Between(1, 1 << 24)] = 500
    update_mib: Annotated[int, Between(1, 8192)] = 200
    log_mib: Annotated[int, Between(1, 1024)] = 10
    threads: Annotated[int, Between(0, 512)] = 0
    processes: Annotated[int, Between(1, PROCESSES_MAX)] = 1


@dataclass(frozen=True, slots=True)
class LauncherPart:
    """``[training.launcher]``: the command that starts a round of training on the hosts of this site."""

    command: Annotated[tuple[str, ...], LengthLimit(2 * RANKS_MAX)] = ()
    folder: Annotated[Path | None, absolute_path] = None
    processes: Annotated[int, Between(1, RANKS_MAX)] = 1
    threads: Annotated[int, Between(1, 512)] = 1
    wait_minutes: Annotated[float, Between(0.1, 10_000)] = 30.0
    network: Literal["sealed", "open"] = "sealed"


@dataclass(frozen=True, slots=True)
class TrainingPart:
    """``[training]``: federated learning at this site."""

    enabled: bool = True
    threads: Annotated[int, Between(0, 512)] = 0
    memory_bytes: Annotated[int, Between(0, 1 << 50)] = 0
    gpu: Annotated[int, Between(-1, 63)] = -1
    kept_warm_s: Annotated[float, Between(0.0, 86_400.0)] = 600.0
    jobs_kept: Annotated[int, Between(0, 10_000)] = 500
    code: CodePart = field(default_factory=CodePart)
    launcher: LauncherPart = field(default_factory=LauncherPart)


@dataclass(frozen=True, slots=True)
class DatasetPart:
    """``[datasets.<name>]``: local data that jobs may name; the data itself never leaves."""

    path: Annotated[Path, absolute_path] = NO_PATH
    query: Annotated[str, LengthLimit(10_000)] = ""
    holdout: Annotated[float, Between(0.01, 0.9)] = 0.1
    code: Literal["none", "approved", "signers"] = "none"
    jobs: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_NAME_OR_STAR)] = ("*",)
    residency: Annotated[tuple[str, ...], LengthLimit(64), Each(IS_JURISDICTION)] = ()
    models: Annotated[tuple[str, ...], LengthLimit(256), Each(IS_MODEL_OR_STAR)] = ("*",)
    statistics: Columns = ()
    trees: Columns = ()
    collect: Annotated[str, IS_MODEL_OR_EMPTY] = ""
    teacher: Annotated[str, IS_MODEL_OR_EMPTY] = ""
    teacher_score: Annotated[float, Between(0.1, 1.0)] = 0.5
    classes: Annotated[tuple[str, ...], LengthLimit(1000), Each(LengthLimit(200))] = ()
    label_column: Annotated[str, LengthLimit(200)] = ""
    samples_per_day: Annotated[int, Between(0, 1_000_000)] = 200
    samples_max: Annotated[int, Between(1, 200_000)] = 20_000
    disk_mib: Annotated[int, Between(1, 1 << 20)] = 2048
    unlabelled_days: Annotated[int, Between(1, 36_500)] = 30
    labelled_days: Annotated[int, Between(1, 36_500)] = 365
    privacy: PrivacyFloor = field(default_factory=PrivacyFloor)

    def collection_terms(self, name: str) -> CollectionTerms:
        """Return what the learning worker may keep for the data set ``name``."""
        return CollectionTerms(name, self.collect, *(getattr(self, one.name) for one in fields(CollectionTerms)[2:]))

    def local_data(self) -> LocalData:
        """Return what a trainer reads."""
        has_floor, needs_approval = self.privacy.is_set, self.code == "approved"
        return LocalData(str(self.path), self.query, self.holdout, has_floor=has_floor, needs_approval=needs_approval)


@dataclass(frozen=True, slots=True)
class ReviewPart:
    """``[review]``: whose signatures on a digest count as this site's approval of that code."""

    reviewers: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), named_keys] = ()
    needed: Annotated[int, Between(1, PEOPLE_MAX)] = 1

    @property
    def reviewers_by_key(self) -> dict[bytes, str]:
        """``reviewers``: names by raw public key."""
        return read_named_keys(self.reviewers)


@dataclass(frozen=True, slots=True)
class UpstreamPart:
    """``[upstreams.<name>]``: a server with OpenAI's API (vLLM, Ollama, llama.cpp) whose models this site may use."""

    url: Annotated[str, server_url]
    key_file: Annotated[Path | None, absolute_path] = None
    key_variable: Annotated[str, IS_VARIABLE] = ""
    requests: Annotated[int, Between(1, UPSTREAM_REQUESTS_MAX)] = 4
    public: bool = False
    more_urls: Annotated[tuple[str, ...], LengthLimit(UPSTREAM_SERVERS_MAX), Each(server_url)] = ()


@dataclass(frozen=True, slots=True)
class HardwarePart:
    """``[hardware]``: which profile describes this machine."""

    profile: Annotated[str, IS_NAME] = "auto"
    profiles_dir: Annotated[Path | None, absolute_path] = None
    power_supply_w: Annotated[float, Between(0.0, 1e6)] = 0.0
    power_budget_w: Annotated[float, Between(0.0, 1e6)] = 0.0
    require_gpu: bool = False
    sandbox_paths: Annotated[tuple[Path, ...], LengthLimit(SANDBOX_PATHS_MAX), Each(absolute_path)] = ()
    sandbox_devices: Annotated[tuple[Path, ...], LengthLimit(SANDBOX_PATHS_MAX), Each(absolute_path)] = ()

    def device_settings(self, providers: tuple[str, ...] = ()) -> DeviceSettings:
        """Return how a worker opens its GPU."""
        paths, devices = (tuple(map(str, some)) for some in (self.sandbox_paths, self.sandbox_devices))
        return DeviceSettings(providers, paths, devices, self.require_gpu)


@dataclass(frozen=True, slots=True)
class PagePart:
    """``[page]``: the web page for operators."""

    host: Annotated[str, host_name] = "127.0.0.1"
    port: Annotated[int, Between(1, 65_535)] = 8003
    places: Annotated[tuple[str, ...], LengthLimit(PLACES_MAX), Each(map_place)] = ()
    viewers: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), named_keys] = ()
    url: Annotated[str, page_url] = ""
    proxies: Annotated[tuple[str, ...], LengthLimit(16), Each(trusted_network)] = ()
    proxy_account: Annotated[str, LengthLimit(256)] = ""
    user_header: Annotated[str, IS_HEADER] = ""
    groups_header: Annotated[str, IS_HEADER] = ""
    roles: Annotated[tuple[str, ...], LengthLimit(PEOPLE_MAX), Each(IS_GROUP_ROLE)] = ()

    @property
    def viewers_by_key(self) -> dict[bytes, str]:
        """``viewers``: names by raw public key."""
        return read_named_keys(self.viewers)

    @property
    def is_local(self) -> bool:
        """Whether only browsers of this machine can open it."""
        return is_loopback(self.host)

    @property
    def places_by_name(self) -> dict[str, tuple[float, float]]:
        """``places``: latitude and longitude by name."""
        return dict(filter(None, map(read_place, self.places)))


@dataclass(frozen=True, slots=True)
class TracingPart:
    """``[tracing]``: spans of requests for OpenTelemetry; needs `atoll-agent[tracing]`."""

    collector: Annotated[str | None, server_url] = None
    share: Annotated[float, Between(0.0, 1.0)] = 1.0


@dataclass(frozen=True, slots=True)
class ReceiverPart:
    """``[alerts.receivers.<name>]``: a service that gets each alert in its own form."""

    format: Literal["atoll", "slack", "teams", "discord", "pagerduty", "alertmanager"] = "atoll"
    url: Annotated[str, receiver_url] = ""
    url_file: Annotated[Path | None, absolute_path] = None
    url_variable: Annotated[str, IS_VARIABLE] = ""
    key_file: Annotated[Path | None, absolute_path] = None
    key_variable: Annotated[str, IS_VARIABLE] = ""
    user: Annotated[str, LengthLimit(256), basic_user] = ""


@dataclass(frozen=True, slots=True)
class AlertsPart:
    """``[alerts]``: messages when something is wrong here or another site is gone, and when it is over."""

    webhook: Annotated[str | None, webhook_url] = None
    webhook_secret_file: Annotated[Path | None, absolute_path] = None
    mail_to: Annotated[tuple[str, ...], LengthLimit(32), Each(mail_address)] = ()
    mail_from: Annotated[str | None, mail_address] = None
    mail_server: Annotated[str | None, IsHostPort("mail.example.com:587")] = None
    mail_tls: Literal["auto", "tls", "starttls", "none"] = "auto"
    mail_user: Annotated[str, LengthLimit(256)] = ""
    mail_password_file: Annotated[Path | None, absolute_path] = None
    after_s: Annotated[float, Between(0.0, 86_400.0)] = 60.0
    receivers: Annotated[Mapping[str, ReceiverPart], LengthLimit(ALERT_RECEIVERS_MAX), Keys(IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )

    @property
    def is_on(self) -> bool:
        """Whether anybody gets messages."""
        return bool(self.webhook or self.mail_to or self.receivers)

    @property
    def mail_security(self) -> Literal["tls", "starttls", "none"]:
        """``mail_tls``, with ``auto`` decided."""
        if self.mail_tls != "auto":
            return self.mail_tls
        host, port = split_host_port(self.mail_server or "") or ("", 0)
        if port == SMTPS_PORT:
            return "tls"
        return "none" if is_loopback(host) else "starttls"


@dataclass(frozen=True, slots=True)
class LogPart:
    """``[log]``: what is written to standard error (the journal, under systemd)."""

    level: Literal["debug", "info", "warning", "error"] = "info"


@dataclass(frozen=True, slots=True)
class SiteSettings:
    """One site's whole configuration, checked. ``SiteSettings()`` is the defaults."""

    site: SitePart = field(default_factory=SitePart)
    fleet: FleetPart = field(default_factory=FleetPart)
    upgrades: UpgradesPart = field(default_factory=UpgradesPart)
    listen: ListenPart = field(default_factory=ListenPart)
    network: NetworkPart = field(default_factory=NetworkPart)
    relay: RelayPart = field(default_factory=RelayPart)
    discovery: DiscoveryPart = field(default_factory=DiscoveryPart)
    membership: MembershipPart = field(default_factory=MembershipPart)
    serving: ServingPart = field(default_factory=ServingPart)
    storage: StoragePart = field(default_factory=StoragePart)
    training: TrainingPart = field(default_factory=TrainingPart)
    datasets: Annotated[Mapping[str, DatasetPart], LengthLimit(DATASETS_MAX), Keys(IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    review: ReviewPart = field(default_factory=ReviewPart)
    upstreams: Annotated[Mapping[str, UpstreamPart], LengthLimit(UPSTREAMS_MAX), Keys(IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    sources: Annotated[Mapping[str, SourcePart], LengthLimit(SOURCES_MAX), Keys(IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    sinks: Annotated[Mapping[str, SinkPart], LengthLimit(SINKS_MAX), Keys(IS_NAME)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    hardware: HardwarePart = field(default_factory=HardwarePart)
    page: PagePart = field(default_factory=PagePart)
    tracing: TracingPart = field(default_factory=TracingPart)
    alerts: AlertsPart = field(default_factory=AlertsPart)
    log: LogPart = field(default_factory=LogPart)

    def __post_init__(self) -> None:
        """Give each data set that collects the path of its labelled samples."""
        placed = {
            name: replace(one, path=self.samples_dir / name / LABELLED)
            for name, one in self.datasets.items()
            if one.collect and one.path == NO_PATH
        }
        if placed:
            object.__setattr__(self, "datasets", MappingProxyType({**self.datasets, **placed}))

    @property
    def state_dir(self) -> Path:
        """Folder of everything that survives a restart."""
        return self.site.state_dir

    @property
    def runtime_dir(self) -> Path:
        """Folder of sockets; emptied by a reboot where it is under /run."""
        if self.site.runtime_dir is not None:
            return self.site.runtime_dir
        return RUNTIME_DIR if self.state_dir == STATE_DIR else self.state_dir / "run"

    @property
    def admin_socket(self) -> Path:
        """The Unix socket of the admin API."""
        return self.runtime_dir / "agent.sock"

    @property
    def calls_socket(self) -> Path:
        """The gateway's socket for the site's own processes. No socket's name is longer than the admin socket's."""
        return self.runtime_dir / "calls.sock"

    @property
    def streams_socket(self) -> Path:
        """The socket at which the stream worker answers the control process and the gateway."""
        return self.runtime_dir / "event.sock"

    @property
    def streams_dir(self) -> Path:
        """The outbox of events, and how far sources have been read."""
        return self.state_dir / "streams"

    @property
    def learning_socket(self) -> Path:
        """The socket at which the learning worker answers the control process and the gateway."""
        return self.runtime_dir / "learn.sock"

    @property
    def samples_dir(self) -> Path:
        """A folder for each data set that collects."""
        return self.state_dir / "samples"

    @property
    def identity_dir(self) -> Path:
        """Keys and certificates (0700)."""
        return self.state_dir / "identity"

    @property
    def machine_file(self) -> Path:
        """Says on which machine the state folder was last used."""
        return self.state_dir / "machine"

    @property
    def enrolling_dir(self) -> Path:
        """Exists while the state folder is a copy that waits to be enrolled."""
        return self.state_dir / "enrolling"

    @property
    def store_path(self) -> Path:
        """The durable database."""
        return self.state_dir / "atoll.db"

    @property
    def audit_journal(self) -> Path:
        """Entries of the audit log on their way to the database."""
        return self.state_dir / "audit.journal"

    @property
    def blobs_dir(self) -> Path:
        """Content-addressed files: models, parameters, updates."""
        return self.state_dir / "blobs"

    @property
    def jobs_dir(self) -> Path:
        """Working folders of training jobs."""
        return self.state_dir / "jobs"

    @property
    def packages_dir(self) -> Path:
        """Unpacked packages that the code of jobs and models has brought."""
        return self.state_dir / "packages"

    @property
    def model_logs_dir(self) -> Path:
        """What models that are code have printed."""
        return self.state_dir / "model-logs"

    @property
    def deploy_dir(self) -> Path:
        """What the web UI uploads, downloads and converts while it deploys a model."""
        return self.state_dir / "deploy"

    @property
    def history_path(self) -> Path:
        """The database behind the web UI's curves."""
        return self.state_dir / "history.db"

    @property
    def recent_log(self) -> Path:
        """The latest log records of this site's processes."""
        return self.state_dir / "recent.log"

    @property
    def folders(self) -> tuple[Path, ...]:
        """All folders that an agent makes."""
        return (
            self.identity_dir,
            self.blobs_dir,
            self.jobs_dir,
            self.packages_dir,
            self.model_logs_dir,
            self.runtime_dir,
        )

    @property
    def seeds(self) -> tuple[tuple[str, int], ...]:
        """``discovery.seeds`` as (host, port)."""
        pairs = tuple(split_host_port(seed) for seed in self.discovery.seeds)
        return tuple(pair for pair in pairs if pair is not None)
