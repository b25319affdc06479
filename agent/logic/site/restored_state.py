"""What a site reads from its database at start."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import field

from packaging.tags import Tag

from agent.foundation.database_write_requests import Put
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, JobId
from agent.logic.catalog.deployment_site_matching import SiteResources
from agent.logic.catalog.own_versions import OwnVersion
from agent.logic.catalog.rollout import RolloutState
from agent.logic.distribution.retention import UNNAMED_S
from agent.logic.federation.job_state_machine import Restored
from agent.logic.federation.state.tombstone import Tombstone
from agent.logic.site.model_load_overrides import ModelOverride
from agent.logic.site.transfer_hours import DAY_S
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.logic.training.recipe_permission import RecipePermission
from agent.logic.upgrades.maintenance_windows import ALWAYS, MaintenanceWindows
from agent.wire.catalog_documents import Document, Key, ModelVersion, Stamp
from agent.wire.mesh_calls import Introduction

JOBS_KEPT = 500
"""Ended jobs that are kept by default: enough for years. Each takes 9 KB of memory, and 0.4 KB for each round."""
COORDINATE_KEY = "coordinate"
"""The ``meta`` row with this site's network coordinate."""


VOTING_BARRED_KEY = "voting_barred"
"""The ``meta`` row that bars an identity from voting: its site id in hex, a date, and ``lost`` or
``copied``."""
LOST_AT_KEY = "lost_at"
"""The ``meta`` row with ``StoredState.lost_s``."""
PLAIN_JOBS_KEY = "plain_jobs"
"""The ``meta`` row with ``StoredState.plain_jobs``, separated by blanks. Releases up to 0.6 have not written it."""


def lost_at(wall_s: float) -> Put:
    """The row that says that this site may not know what it has done before ``wall_s``."""
    return Put("meta", {"key": LOST_AT_KEY, "value": str(wall_s)})


class StoredState(Struct):
    """Everything durable, decoded; empty for a new site."""

    peers: tuple[Introduction, ...] = ()
    """The peer book: every member ever seen, except revoked and replaced ones."""
    documents: tuple[Document, ...] = ()
    history: tuple[tuple[Key, int, Stamp], ...] = ()
    """Key, slot and stamp of each former document; its content stays in the database."""
    jobs: dict[JobId, Restored] = field(default_factory=dict)
    tombstones: dict[bytes, Tombstone] = field(default_factory=dict)
    """What remains of deleted jobs, by ``tombstone.key_of``."""
    crashes: dict[bytes, int] = field(default_factory=dict)
    """How often each model (by key) crashed its worker."""
    overrides: tuple[ModelOverride, ...] = ()
    """Models loaded or unloaded here against the catalog."""
    rollouts: dict[str, tuple[bytes, RolloutState]] = field(default_factory=dict)
    """This site's part in rollouts, by model: id of the rollout and state."""
    own_versions: tuple[OwnVersion, ...] = ()
    last_served: tuple[ModelVersion, ...] = ()
    """The version of each model that has last answered here."""
    blobs: frozenset[Digest] = frozenset()
    """Blobs that are complete on disk."""
    spare_files: frozenset[Digest] = frozenset()
    """Blobs that are here only as the second copy of a model."""
    parts: frozenset[Digest] = frozenset()
    """Blobs that are partly on disk."""
    coordinate: bytes = b""
    """This site's last stored network coordinate; empty if there is none."""
    approved_code: Mapping[Digest, float] = field(default_factory=dict)
    """Unix time at which the operator approved each digest of jobs' code."""
    refused_code: frozenset[Digest] = frozenset()
    """Digests that the operator has revoked."""
    awaits_witnesses: bool = False
    """Whether revocations may be missing until ``RevocationsRestored``."""
    upgrade: bytes = b""
    """What this site remembers of the last upgrade (``site/upgrade.py``)."""
    settings_progress: bytes = b""
    """See ``SiteRecord.settings``. The first record has it, or the others would plan their waves without this site."""
    barred_because: str = ""
    """Why this identity must not vote, for instance because its database was lost with its
    promises."""
    lost_s: float = 0.0
    """When the site last lost knowledge of its past, Unix time; 0: never.

    That happens when it is restored, damaged, found to run twice, or set up anew under its name.
    """
    plain_jobs: frozenset[JobId] = frozenset()
    """The jobs that the site took on before plain updates needed its operator's consent. They go on without it."""


class Program(Struct):
    """The agent that runs here."""

    version: str = ""
    machine: str = ""
    """As ``uname --machine`` prints it."""
    why_fixed: str = "its installation is not known"
    """Why it cannot be replaced by another version; empty if it can."""


class SiteCapabilities(Struct):
    """What configuration and hardware say about this site."""

    datasets: dict[str, tuple[str, ...]]
    """Names of local data sets, each with the jobs (glob patterns of ids) that may use it."""
    can_train: bool
    """PyTorch is installed and training is enabled."""
    why_not: str
    """Why it cannot train, for a person."""
    capacity: float
    """Relative computing power, > 0."""
    cpu_capacity: float = float("inf")
    """The same without its GPUs."""
    dataset_labels: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """Where results learned from a data set may be stored; a data set that is missing here allows
    any place."""
    dataset_persons: Mapping[str, str] = field(default_factory=dict)
    """The column that identifies a person, by data set."""
    dataset_floors: Mapping[str, MinimumPrivacy] = field(default_factory=dict)
    """The least protection of jobs that use a data set; a data set that is missing here demands none."""
    masked_datasets: frozenset[str] = frozenset()
    """The data sets for which the operator has neither allowed plain updates, nor forbidden them with a floor."""
    recipe_permissions: Mapping[str, RecipePermission] = field(default_factory=dict)
    """What each recipe of a feature may use, by its name. Jobs with a recipe that is missing here are refused."""
    dataset_code: Mapping[str, str] = field(default_factory=dict)
    """Whose own code may use each data set: none, approved or signers."""
    shared_jobs: tuple[str, ...] = ("*",)
    """The jobs (glob patterns of ids) that may train on a shared dataset here."""
    shared_code: str = "approved"
    """Whose own code may do so: none, approved or signers."""
    code_of_models: str = "approved"
    """Which models may be code here: none, approved or signers."""
    reviewers: Mapping[bytes, str] = field(default_factory=dict)
    """Names by raw public key, of those whose signatures count as the approval of code."""
    reviews_needed: int = 1
    why_no_code: str = ""
    """Why this site runs no code of jobs or models, whatever its operator allows; empty: it can."""
    package_version: Callable[[str], str | None] = lambda _: None
    """Returns the version of an installed package."""
    package_advice: Callable[[str], str] = lambda _: ""
    """Returns how to install a package here; empty if no extra of Atoll brings it."""
    wheel_tags: Sequence[Tag] = ()
    """Tags of the wheels that this site's Python can load, the best first."""
    unnamed_s: float = UNNAMED_S
    """How long to keep a blob that nothing refers to."""
    sources: tuple[str, ...] = ()
    """Names of the cameras and other sources of streams."""
    transfer_hours: str = ""
    """When models and releases are fetched, as ``TransferHours``; empty: at any time."""
    second_of_day: Callable[[float, str], float] = lambda wall_s, _: wall_s % DAY_S
    """Gives the local time of the day for a Unix time and the name of a time zone."""
    jobs_kept: int = JOBS_KEPT
    """Ended jobs whose rounds and updates are kept."""
    abilities: SiteResources = SiteResources()
    model_memory_bytes: int = 1 << 30
    """For all loaded models together."""
    spare_bytes: int = 1 << 30
    """Disk space for spare copies of the models of other sites."""
    model_processes: int = 1
    """Of each model whose processes answer one request at a time."""
    program: Program = Program()
    maintenance: MaintenanceWindows = ALWAYS
    only_upgrade: str | None = None
    """See ``UpgradesSection.only``."""
    sends_alerts: bool = False
    """Whether the operator gets messages from here."""
    makes_backups: bool = False
    """Whether it makes backups on a schedule."""
    backs_up_samples: bool = False
    """Whether those are to have its samples."""
    listens: bool = True
    """False: it has no port for other sites."""
    has_launcher: bool = False
    relays: bool = True
    relay_in: tuple[str, ...] = ()
    public_url: str = ""
    """See ``SiteRecord``."""
