"""Events and effects of a site.

Those of its parts (membership, federation) that pass through unchanged are defined in
``agent.logic.membership.events`` and ``agent.logic.federation.state.events``.
"""

from collections.abc import Callable, Mapping
from dataclasses import field

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import Digest, JobId, SiteId
from agent.foundation.state_machine_interface import Woke
from agent.logic.catalog.rollout_checks import RequestCounts
from agent.logic.distribution.fetch_events import FetchNotice, SourceRole
from agent.logic.federation.state import events as job
from agent.logic.federation.state.events import JobEvent
from agent.logic.identity.certificates import Identity
from agent.logic.membership import events as swim
from agent.logic.site.restored_state import SiteCapabilities
from agent.logic.site.unreachable_reason_codes import UnreachableReason
from agent.wire.catalog_documents import Body, Document, ModelVersion
from agent.wire.installer_messages import Journal
from agent.wire.limits import BLOB_BYTES_MAX
from agent.wire.membership_records import Address, CertificateChain, Comparison, Device, Endpoint
from agent.wire.mesh_calls import Call, Reply
from agent.wire.placement_messages import DemandCounted, HostFound, NoHostFound

# These mean the same to a job and to every other part of a site.
BlobStored = job.BlobStored
BlobFailed = job.BlobFailed
BlobLoaded = job.BlobLoaded
Persist = job.Persist
SendReply = job.SendReply


# --- events --------------------------------------------------------------------------------------
class CallReceived(Struct):
    """A member calls over TLS; answer with ``SendReply(call, ...)``."""

    call: int
    sender: SiteId
    message: Call


class CallEnded(Struct):
    """Result of an ``Ask``; ``site`` is the site that answered, even if ``Ask`` named none."""

    call: int
    site: SiteId | None
    reply: Reply | None
    error: str = ""
    cause: UnreachableReason = UnreachableReason.OTHER
    """Reason for ``error``."""


Then = Callable[[CallEnded, float], None]
"""Takes the result of a call, and the time."""
AskSite = Callable[[SiteId | None, Endpoint, Call, float, Then], None]
"""Calls a site; see ``membership_discovery_and_sync.MembersHost.ask``."""


class Discovered(Struct):
    """A member may be at ``endpoint``; ``mechanism``: mdns, seed, token or book."""

    endpoint: Endpoint
    mechanism: str
    site: SiteId | None = None
    sender: str = ""
    """The host that announced it."""
    sequence: int = 0
    """Sequence of the announced site's record; a higher one means that something changed."""


class NetworkChanged(Struct):
    """Interfaces or addresses of this machine have changed; this site is at ``endpoint`` now."""

    endpoint: Endpoint
    addresses: tuple[Address, ...] | None = None
    """See ``SiteRecord``; None: unchanged."""


class HomeRelaysChanged(Struct):
    """This site is connected to these homes now."""

    homes: tuple[SiteId, ...]


class WallClock(Struct):
    """Unix time is ``now + offset_s``; only display, stamps and certificates use it."""

    offset_s: float


class Submitted(Struct):
    """An admin's documents arrived at this site; ``Resolved(token, ...)`` answers."""

    token: int
    documents: tuple[Document, ...]


class TrustSubmitted(Struct):
    """An operator's entries of the trust log arrived at this site; ``Resolved(token, ...)`` answers."""

    token: int
    entries: tuple[bytes, ...]


class TrustFetched(Struct):
    """Trust log entries that came with a renewed certificate."""

    entries: tuple[bytes, ...]


class BlobArriving(Struct):
    """A fetch that takes a while is making progress. That holds until its ``BlobStored`` or ``BlobFailed``."""

    digest: Digest


class FetchNoticed(Struct):
    """A running fetch should get further sources, or is about to end."""

    digest: Digest
    notice: FetchNotice


class BlobDamaged(Struct):
    """The blob on this site's disk is damaged or gone."""

    digest: Digest
    is_missing: bool = False
    """Its file is gone; nothing suggests that the disk has changed any data."""


class BlobsFull(Struct):
    """A blob was too large for the remaining space for blobs."""


class ShardClaim(Struct):
    """Why a blob belongs to a shared dataset."""

    owner: str
    """``NAME:VERSION``, or the name of a push that is under way."""
    residency: tuple[str, ...] | None
    """None during the push, when no other site may have it."""


class ShardsClaimed(Struct):
    """All blobs of shared datasets that may be here. Only ``ShardsPlanned`` deletes these."""

    claims: Mapping[Digest, ShardClaim]
    possible_shards: Mapping[str, frozenset[Digest]]
    """For each ``NAME:VERSION`` that this site keeps without knowing its index, the blobs that may belong to it."""


class WantedShard(Struct):
    """A shard or an index to fetch."""

    digest: Digest
    bytes_max: int
    residency: tuple[str, ...]
    holders: tuple[SiteId, ...]
    peers: tuple[SiteId, ...]
    """Sites that may have it in their caches."""


class ShardsPlanned(Struct):
    """The shard cache fetches and deletes these blobs."""

    fetch: tuple[WantedShard, ...]
    evict: tuple[Digest, ...]


class CollectRequested(Struct):
    """The operator removes blobs that nothing refers to; ``Resolved(token, ...)`` lists them in hex."""

    token: int
    spared: frozenset[Digest] = frozenset()


class JobEventReceived(Struct):
    """An event for one job's machine, such as the result of its training."""

    job: JobId
    event: JobEvent


class ModelReady(Struct):
    """A model worker has loaded the model and run it once. It is repeated if the device or the context changes."""

    key: bytes
    providers: tuple[str, ...]
    metadata: str
    service_us: int
    device: Device = Device.UNKNOWN
    fallback: str = ""
    """Why it does not run on the GPU, or only in part."""
    context_tokens: int = 0


class ModelFailed(Struct):
    """A model worker refused the model, or crashed because of it (``is_crash``)."""

    key: bytes
    reason: str
    is_crash: bool = False
    is_temporary: bool = False
    """True if the load is retried automatically: a model that its code calls, or its model server, does not answer
    now."""
    metadata: str = ""
    """With ``is_temporary``: the model's, if it is known already."""
    lacks_room: bool = False
    """With ``is_temporary``: it is a model of an engine, and waits for GPUs."""
    in_the_way: tuple[bytes, ...] = ()
    """With ``lacks_room``: the other versions of its model, if it gets GPUs as soon as they are unloaded."""


class AccuracyChecked(Struct):
    """What has become of the test of accuracy that ``LoadModel`` asks for. A failure is a ``ModelFailed``."""

    key: bytes
    why_skipped: str = ""
    """Empty: the version has passed, or its worker reports it as ready only if it passes."""


class ModelReleased(Struct):
    """The operator asks this site to try a refused or quarantined model version again."""

    key: bytes


class ModelOverridden(Struct):
    """Load or unload a model here whatever the catalog says; ``Resolved(token, ...)`` answers.

    ``SiteBlobs.check_loadable`` or ``check_unloadable`` has accepted it.
    """

    token: int
    name: str
    version: str
    """Empty: all versions."""
    is_served: bool
    who: str


class CodeDecided(Struct):
    """The operator approves a job's code for this site, or revokes that; ``Resolved(token, ...)`` answers."""

    token: int
    digest: Digest
    is_approved: bool


class RevocationsRestored(Struct):
    """A restored site has got back its revocations, or goes on without them."""


class Reconfigured(Struct):
    """Settings that can change while the site runs have changed."""

    settings: SiteCapabilities
    renewed: frozenset[str] = frozenset()
    """Data sets whose settings or limits have changed, so that training that has failed may work now."""


class WorkerUp(Struct):
    """A new model worker waits for models; there may be others."""


class WorkerDown(Struct):
    """A model worker has ended, and its loaded models are gone."""

    reason: str
    lost: frozenset[bytes]
    """Keys of the models that no other worker has loaded."""
    is_any_up: bool
    """Whether another worker can load them."""


class LoadMeasured(Struct):
    """How busy inference is (0 idle, 1 full) and the run time of each model, microseconds."""

    load: float
    service_us: Mapping[bytes, int]
    counts: Mapping[bytes, RequestCounts] = field(default_factory=dict)
    """Requests of the versions in rollouts, since the gateway started."""
    token_times: Mapping[bytes, tuple[int, int]] = field(default_factory=dict)
    """As ``ModelState.token_times``."""
    failing: frozenset[tuple[SiteId, bytes]] = frozenset()
    """Sites and keys of the models that fail this site's requests."""
    failing_check: frozenset[tuple[SiteId, bytes]] = frozenset()
    """Those of them with ``FailingModel.fails_check``."""


class MemoryMeasured(Struct):
    """What the processes of models take, bytes by key. Models in shared workers are left out."""

    by_model: Mapping[bytes, int]


class AdapterLoadTimes(Struct):
    """Ready adapters have left their engine's memory or come back. Those that are not named stay as they were."""

    by_adapter: Mapping[bytes, int]
    """By key: microseconds that the next request waits for the adapter to be loaded; 0: it is in memory."""


class GatewayViewInUse(Struct):
    """The gateway has started to use a new view, so other sites may send it requests."""

    models: frozenset[bytes]
    """Keys of the models that it answers for."""
    is_draining: bool


class PowerMeasured(Struct):
    """Free power of this machine's supply in watts, smoothed; None: unknown."""

    free_w: float | None


class Throttled(Struct):
    """The machine is too hot or draws too much power, or no longer so."""

    step: int
    """How much work the site gives up (``agent.logic.hardware.load_shedding``); 0: none."""
    reason: str


class InstallerReported(Struct):
    """The journal of the installer (``agent.installer``), at the start and after each change."""

    journal: Journal


class SettingsRead(Struct):
    """This site runs with all that the catalog's settings tighten; the answer to ``DocumentsChanged``."""


class SettingsProgressed(Struct):
    """This site has come further with settings from the catalog."""

    progress: bytes
    """See ``SiteRecord.settings``."""
    needs_counts: bool
    """Whether the requests to all models are to be counted."""


class Compared(Struct):
    """This site has come further in comparing a rollout's version with its own."""

    model: str
    rollout: bytes
    comparison: Comparison
    reason: str = ""


class BackComparisonEnded(Struct):
    """This site has ended its comparison with the version that it left in a rollout."""

    model: str
    rollout: bytes
    is_previous_better: bool


class DrainRequested(Struct):
    """The operator asks this site to take no new work from others, or to take it again."""

    is_draining: bool


class Recertified(Struct):
    """This site's certificate was renewed; the new one is on disk."""

    identity: Identity
    passport: CertificateChain


class SyncRequested(Struct):
    """This site should exchange all that it knows with a member now, passports included."""

    member: SiteId


class StopAnnounced(Struct):
    """This site stops after its running requests, so others should send it no new ones."""

    is_restarting: bool = False


class LeaveRequested(Struct):
    """The operator asks this site to leave the mesh."""


SiteEvent = (
    CallReceived
    | CallEnded
    | Discovered
    | NetworkChanged
    | WallClock
    | Submitted
    | BlobStored
    | BlobFailed
    | TrustSubmitted
    | TrustFetched
    | BlobArriving
    | FetchNoticed
    | BlobDamaged
    | BlobsFull
    | ShardsClaimed
    | ShardsPlanned
    | CollectRequested
    | BlobLoaded
    | JobEventReceived
    | ModelReady
    | ModelFailed
    | AccuracyChecked
    | ModelReleased
    | ModelOverridden
    | CodeDecided
    | RevocationsRestored
    | WorkerUp
    | WorkerDown
    | LoadMeasured
    | MemoryMeasured
    | AdapterLoadTimes
    | DemandCounted
    | GatewayViewInUse
    | PowerMeasured
    | Throttled
    | InstallerReported
    | DrainRequested
    | Recertified
    | SyncRequested
    | StopAnnounced
    | LeaveRequested
    | swim.GossipReceived
    | swim.SendFailed
    | swim.PortRefused
    | swim.LoopLagged
    | swim.ProbeRequested
    | HomeRelaysChanged
    | Reconfigured
    | SettingsRead
    | SettingsProgressed
    | Compared
    | BackComparisonEnded
    | job.Persisted
    | Woke
)


# --- effects -------------------------------------------------------------------------------------
class Ask(Struct):
    """Call the site at ``endpoint``; ``site`` None: any site that answers there."""

    call: int
    site: SiteId | None
    endpoint: Endpoint
    message: Call
    timeout_s: float
    may_detour: bool = True
    """See ``ConnectionPlanner.ways``."""


class FetchBlob(Struct):
    """Fetch a blob from these members, in this order."""

    digest: Digest
    sources: tuple[tuple[SiteId, Endpoint], ...]
    bytes_max: int = BLOB_BYTES_MAX
    metered: frozenset[SiteId] = frozenset()
    """The sources that pay for their traffic."""
    roles: tuple[tuple[SiteId, SourceRole], ...] = ()
    """Of the sources that are not simply near."""
    model_files: tuple[Digest, ...] = ()
    """For a file of a large model: all of its files, which need ``model_bytes`` of the disk together."""
    model_bytes: int = 0


class AddSources(Struct):
    """Give the sources of ``fetch`` to the running fetch of its blob, if there still is one. No event follows."""

    fetch: FetchBlob


class PauseFetch(Struct):
    """Stop fetching a blob, and keep its chunks for the next fetch; ``BlobFailed`` follows."""

    digest: Digest


class AccuracyRequirement(Struct):
    """The accuracy that a model version must reach on one of this site's hold-out data sets."""

    holdout: str
    accuracy_min: float
    target: str = ""
    inputs: tuple[str, ...] = ()
    classes: tuple[str, ...] = ()
    """``target``, ``inputs`` and ``classes`` are as in ``Rollout``."""
    is_approved: bool = False
    """The operator or the site's reviewers have approved the code of the version, or that of ``load``."""
    load: ModelVersion | None = None
    """For a job's model, the version with the job's code."""
    load_refusal: str = ""
    """Why the version with the job's code may not run here."""
    attempt: int = 0
    """With a ``target``: the rollout's attempt, because each attempt measures again; 0: no version is replaced."""
    answer_field: str = ""


class LoadModel(Struct):
    """Load this version in the model workers; its blob is complete here."""

    key: bytes
    version: ModelVersion
    judged: AccuracyRequirement | None = None


class UnloadModel(Struct):
    """Unload this version from the model workers."""

    key: bytes
    is_at_once: bool = False
    """Do not wait for its requests: it may not run any more."""
    may_finish: bool = field(default=False, compare=False)
    """It has only moved to another site, so even its longest answers are awaited."""


class GatewayChanged(Struct):
    """The gateway's view is outdated: send it the changes (``gateway_view_changes``)."""

    member: SiteId | None = None
    """The member whose state or record has changed; None for anything else."""


class MemberMoved(Struct):
    """A site's address changed: abort calls to the former one."""

    site: SiteId
    host: str


class Resolved(Struct):
    """Answers the event with this ``token``."""

    token: int
    errors: tuple[str, ...]
    """Why each document or trust log entry was refused, empty if it was taken; for
    ``CollectRequested`` the digests of the removed blobs."""


class TrustChanged(Struct):
    """New trust log entries are on disk: close connections with revoked sites, at both ports."""


class DocumentsChanged(Struct):
    """New documents are on disk, or those of a removed key have ended; for ``Feature.documents``."""

    kinds: frozenset[type[Body]]


class ReviewsChanged(Struct):
    """The signatures that approve code here may have changed: write that to the audit log."""


class LogMessage(Struct):
    """A line for the operator's log."""

    text: str
    is_warning: bool = False


class OrderInstaller(Struct):
    """Ask the installer to carry out a ``Release``."""

    document: Document
    package: Digest | None
    """For this machine; None if nothing is to be installed."""
    failure: str = ""
    """Why the version installed by this release must be rolled back; empty: install it."""


class ReportHealth(Struct):
    """Tell the installer whether the site is healthy with the new version."""

    attempt: bytes
    why: str
    """Why it is not healthy yet; empty: it is."""


class MeshLeft(Struct):
    """Call no other site and answer none from now on: another process uses this site's key."""

    reason: str


SiteEffect = (
    swim.SendGossip
    | Persist
    | Ask
    | SendReply
    | FetchBlob
    | AddSources
    | PauseFetch
    | LoadModel
    | UnloadModel
    | HostFound
    | NoHostFound
    | GatewayChanged
    | MemberMoved
    | Resolved
    | LogMessage
    | TrustChanged
    | ReviewsChanged
    | MeshLeft
    | OrderInstaller
    | ReportHealth
    | DocumentsChanged
    | job.ReadBlob
    | job.StoreBytes
    | job.ForgetBlob
    | job.Label
    | job.Progressed
    | job.Recovered
    | job.Train
    | job.PrefetchShards
    | job.Evaluate
    | job.Check
    | job.CountRows
    | job.ReadShardSizes
    | job.Work
    | job.ReleaseTrainer
    | job.SumEffect
    | job.CarryRemainder
)
