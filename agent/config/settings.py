"""The settings of one site: the sections of ``atoll.toml``, and the paths that follow from them.

The keys are declared in ``agent.config.sections``, and by the features.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, TypeVar

from agent.config.feature_sections import name_section, with_feature_sections
from agent.config.field_validators import IS_ENGINE, IS_NAME, split_host_port
from agent.config.sections.audit import AuditSection
from agent.config.sections.datasets import DATASETS_MAX, NO_PATH, DatasetSection
from agent.config.sections.maintenance import MaintenanceSection
from agent.config.sections.monitoring import LogSection, TracingSection
from agent.config.sections.network import (
    DiscoverySection,
    ListenSection,
    MembershipSection,
    NetworkSection,
    RelaySection,
)
from agent.config.sections.people import (
    LoginSection,
    PageSection,
    RemoteAccessSection,
    ReviewSection,
    SnapshotsSection,
    stricter_review,
)
from agent.config.sections.serving import (
    UPSTREAMS_MAX,
    EngineSection,
    ServingSection,
    UpstreamSection,
    no_longer_public,
)
from agent.config.sections.site import (
    RUNTIME_DIR,
    STATE_DIR,
    FleetSection,
    HardwareSection,
    SiteSection,
    StorageSection,
    UpgradesSection,
)
from agent.config.sections.strictness import is_withdrawn
from agent.config.sections.training import TrainingSection
from agent.foundation.setting_declaration import named_tables, section
from agent.foundation.state_entries import StateFile, StateFolder
from agent.foundation.toml_reading import Keys, LengthLimit
from agent.wire.engines import LLAMA_SERVER
from agent.wire.internal.collected_data import LABELLED
from agent.wire.model_kinds import FOLDER_KINDS

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
@with_feature_sections
class SiteSettings:
    """One site's whole configuration, checked. ``SiteSettings()`` is the defaults."""

    site: SiteSection = section(SiteSection)
    fleet: FleetSection = section(FleetSection)
    upgrades: UpgradesSection = section(UpgradesSection)
    maintenance: MaintenanceSection = section(MaintenanceSection)
    listen: ListenSection = section(ListenSection)
    network: NetworkSection = section(NetworkSection)
    relay: RelaySection = section(RelaySection)
    discovery: DiscoverySection = section(DiscoverySection)
    membership: MembershipSection = section(MembershipSection)
    serving: ServingSection = section(ServingSection)
    storage: StorageSection = section(StorageSection)
    training: TrainingSection = section(TrainingSection)
    datasets: Annotated[Mapping[str, DatasetSection], LengthLimit(DATASETS_MAX), Keys(IS_NAME)] = named_tables(
        example="mnist", is_live=True, stricter=is_withdrawn
    )
    review: ReviewSection = section(ReviewSection, stricter=stricter_review)
    upstreams: Annotated[Mapping[str, UpstreamSection], LengthLimit(UPSTREAMS_MAX), Keys(IS_NAME)] = named_tables(
        example="big", is_live=True, stricter=no_longer_public
    )
    engines: Annotated[Mapping[str, EngineSection], LengthLimit(len(FOLDER_KINDS)), Keys(IS_ENGINE)] = named_tables(
        example="vllm"
    )
    snapshots: SnapshotsSection = section(SnapshotsSection)
    remote_access: RemoteAccessSection = section(RemoteAccessSection)
    hardware: HardwareSection = section(HardwareSection)
    page: PageSection = section(PageSection)
    login: LoginSection = section(LoginSection)
    audit: AuditSection = section(AuditSection)
    tracing: TracingSection = section(TracingSection)
    log: LogSection = section(LogSection)

    def __post_init__(self) -> None:
        """Give each data set that collects the path of its labelled samples."""
        placed = {
            name: replace(dataset, path=self.samples_dir / name / LABELLED)
            for name, dataset in self.datasets.items()
            if dataset.collect and dataset.path == NO_PATH
        }
        if placed:
            object.__setattr__(self, "datasets", MappingProxyType({**self.datasets, **placed}))

    def get_section(self, part: type[T]) -> T:
        """Return the section of a feature, by its dataclass."""
        found: T = getattr(self, name_section(part))
        return found

    def get_tables(self, part: type[T]) -> Mapping[str, T]:
        """Return the tables of a feature's section with free names, by their dataclass."""
        found: Mapping[str, T] = getattr(self, name_section(part))
        return found

    def find_engines(self) -> dict[str, str]:
        """Return the program of each engine that is installed, by the engine's name."""
        programs = {name: engine.find_program() for name, engine in self.engines.items()}
        programs[LLAMA_SERVER.name] = self.serving.llama_server.find_program()
        return {name: program for name, program in programs.items() if program}

    @property
    def state_dir(self) -> Path:
        """Folder of everything that survives a restart."""
        return self.site.state_dir

    @property
    def runtime_dir(self) -> Path:
        """Folder of sockets; emptied by a reboot where it is under /run."""
        if self.site.runtime_dir is not None:
            return self.site.runtime_dir
        return RUNTIME_DIR if self.state_dir == STATE_DIR else self.state_dir / StateFolder.RUNTIME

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
    def totals_path(self) -> Path:
        """The totals of the lines and zones of streams."""
        return self.state_dir / StateFile.TOTALS

    @property
    def usage_path(self) -> Path:
        """The usage of applications, with the copies for other sites."""
        return self.state_dir / StateFile.USAGE

    @property
    def streams_dir(self) -> Path:
        """The outbox of events, and how far sources have been read."""
        return self.state_dir / StateFolder.STREAMS

    @property
    def snapshots_dir(self) -> Path:
        """The snapshots of events."""
        return self.streams_dir / "snapshots"

    @property
    def inbox_path(self) -> Path:
        """The readings that wait for their streams, and the sessions of MQTT sources."""
        return self.streams_dir / "inbox.db"

    @property
    def devices_path(self) -> Path:
        """The list of the devices that have sent readings."""
        return self.streams_dir / "devices.json"

    @property
    def learning_socket(self) -> Path:
        """The socket at which the learning worker answers the control process and the gateway."""
        return self.runtime_dir / "learn.sock"

    @property
    def samples_dir(self) -> Path:
        """A folder for each data set that collects."""
        return self.state_dir / StateFolder.SAMPLES

    @property
    def identity_dir(self) -> Path:
        """Keys and certificates (0700)."""
        return self.state_dir / StateFolder.IDENTITY

    @property
    def machine_file(self) -> Path:
        """Says on which machine the state folder was last used."""
        return self.state_dir / StateFile.MACHINE

    @property
    def enrolling_dir(self) -> Path:
        """Exists while the state folder is a copy that waits to be enrolled."""
        return self.state_dir / StateFolder.ENROLLING

    @property
    def store_path(self) -> Path:
        """The durable database."""
        return self.state_dir / StateFile.DATABASE

    @property
    def audit_journal(self) -> Path:
        """Entries of the audit log on their way to the database."""
        return self.state_dir / StateFile.AUDIT_JOURNAL

    @property
    def audit_archive(self) -> Path:
        """Entries of the audit log that have left the database."""
        return self.state_dir / StateFolder.AUDIT_ARCHIVE

    @property
    def blobs_dir(self) -> Path:
        """Content-addressed files: models, parameters, updates."""
        return self.state_dir / StateFolder.BLOBS

    @property
    def backups_dir(self) -> Path:
        """The site's newest scheduled backup, and those that it holds for others."""
        return self.state_dir / StateFolder.BACKUPS

    @property
    def jobs_dir(self) -> Path:
        """Working folders of training jobs."""
        return self.state_dir / StateFolder.JOBS

    @property
    def packages_dir(self) -> Path:
        """Unpacked packages that the code of jobs and models has brought."""
        return self.state_dir / StateFolder.PACKAGES

    @property
    def model_logs_dir(self) -> Path:
        """What models that are code have printed."""
        return self.state_dir / StateFolder.MODEL_LOGS

    @property
    def deploy_dir(self) -> Path:
        """What the web UI uploads, downloads and converts while it deploys a model."""
        return self.state_dir / StateFolder.DEPLOY

    @property
    def history_path(self) -> Path:
        """The database behind the web UI's curves."""
        return self.state_dir / StateFile.HISTORY

    @property
    def recent_log(self) -> Path:
        """The latest log records of this site's processes."""
        return self.state_dir / StateFile.RECENT_LOG

    @property
    def tensors_dir(self) -> Path:
        """What the tensors of each model have meant at this site."""
        return self.state_dir / StateFolder.TENSOR_MEANINGS

    @property
    def seeds(self) -> tuple[tuple[str, int], ...]:
        """``discovery.seeds`` as (host, port)."""
        pairs = tuple(split_host_port(seed) for seed in self.discovery.seeds)
        return tuple(pair for pair in pairs if pair is not None)
