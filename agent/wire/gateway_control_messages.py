"""Messages between control process and gateway, sent over an inherited socket pair with file descriptors.

Both ends always have the same version, so these may change freely.
"""

import hashlib
from typing import Annotated, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.read_only_dataclass import read_only
from agent.wire.catalog_documents import BlobDigest, ModelVersion, Policy
from agent.wire.documents.application import ApplicationEntry
from agent.wire.documents.fallback import AFTER_S_MAX
from agent.wire.gateway_settings import GatewaySettings
from agent.wire.history_points import Requests
from agent.wire.limit_messages import CoordinatorUnreachable, Grants, LimitReports, LimitsResumed, ReportsRequest
from agent.wire.limits import DOCUMENTS_MAX, INVENTORY_MAX
from agent.wire.membership_records import (
    INVENTORY_ENTRY_BYTES,
    Counter,
    Identifier,
    Jurisdictions,
    Name,
    Port,
    Served,
    Site,
)
from agent.wire.messagepack_codec import AtMost, Length, Range, Tagged
from agent.wire.model_inventory import failing_key, find_model
from agent.wire.model_kinds import KINDS, ONNX, ModelKind
from agent.wire.origin import ORIGINS_MAX, Origin
from agent.wire.placement_messages import DemandCounted, HostFound, NoHostFound
from agent.wire.residency_matching import GROUPS_MAX, Group, RulesDigest
from agent.wire.usage_records import (
    UsageCounted,
    UsageCountsRequest,
    UsageReportAsked,
    UsageReportMade,
    UsageSiteRevoked,
)
from agent.wire.worker_messages import LivenessCheck, ModelKey, Pong, Text

IdempotencyKey = Annotated[bytes, Length(16)]
"""Digest of the application and the key it sent."""
GOSSIPED_LOAD_SITES_MAX = 16
"""In larger clusters, gossip brings a site's load too rarely to route by it, so only answers report the load."""
TOKENS_AT_ONCE = 128
"""Tokens in one message; the gateway reads them in a millisecond."""
KNOWN_MAX = 256
"""Entries about other sites; enough for what a person reads in ``atoll route explain``."""
AUDIT_RECORDS_BYTES_MAX = 64 << 10
"""Some 400 entries in one message; the control process signs them in 30 ms."""
ENDED_MODELS_MAX = 1000
"""Models in one report for the history; the requests of further ones count only for the whole site."""


# --- control -> gateway --------------------------------------------------------------------------
BEING_FETCHED, BEING_READ, BEING_LOADED = "being fetched", "its code is being read", "being loaded"
"""Reasons of a ``LocalModel`` that will be ready in a moment."""
WAITS_FOR_BASE = "it waits for its base model"


class LocalModel(Struct):
    """A model version that this site is to serve."""

    key: ModelKey
    name: Name
    version: Name
    is_ready: bool
    reason: Text
    """Why it is not ready; empty if it is."""
    residency: Jurisdictions
    metadata: Annotated[str, AtMost(65_536)]
    """Open Inference Protocol model metadata, JSON; empty until loaded."""
    service_us: Counter
    is_counted: bool = False
    """Part of a rollout, so ``Traffic`` reports its requests."""
    prompt_token_us: Counter = 0
    answer_token_us: Counter = 0
    """As in ``membership_records.Served``."""
    is_candidate: bool = False
    """Loaded only to be compared with the served version, so it answers only requests that pin it."""
    is_stand_in: bool = False
    """It answers for the default version, which is not ready here, if a request cannot go to another site."""
    awaits_code: bool = False
    """It is a stand-in that is ready, but the worker with its job's code is still starting."""
    previous_key: ModelKey | None = None
    """The version to which this site returns if this one fails its rollout."""
    outlasts_drain: bool = False
    """This site is drained, but answers other sites until the copy has a successor."""
    base_key: Annotated[bytes, AtMost(8)] = b""
    """For an adapter: the version that it changes."""
    load_us: Counter = 0
    """The time to load an adapter that is ready, but not in its engine's memory."""
    lacks_code: bool = False
    """It answers only tensors, because this site has refused its job's code and no other runs that."""

    @property
    def is_about_to_be_ready(self) -> bool:
        """Whether it is not ready, and nothing is known to hold it up."""
        return not self.is_ready and self.reason in ("", BEING_READ, BEING_LOADED)


class KnownModel(Struct):
    """A published model version, served here or elsewhere."""

    key: ModelKey
    name: Name
    version: Name
    is_default: bool
    """Answers requests that name no version."""
    residency: Jurisdictions
    unloaded: Text = ""
    """Who unloaded it at this site, and when; empty if nobody did."""
    kind_name: Name = ONNX.name
    name_at_upstream: Text = ""
    """See ``ModelVersion``; applications may use it, too."""
    changes_tensors: bool = False
    """Whether ``ModelVersion.expected_tensors`` is set."""
    tensors_confirmed_ms: Counter = 0
    """See ``ModelVersion``."""
    down_in: tuple[Text, ...] = ()
    """The jurisdictions of sites that have served it and still should, but are down or have withdrawn it."""
    is_on_trial: bool = False
    """Other sites try it in a rollout in which this site has no part. It answers for the default at those sites."""
    fallback: Text = ""
    fallback_after_s: Annotated[float, Range(0.0, AFTER_S_MAX)] = 0.0
    """From the model's ``Fallback``, if it has one."""
    weights_id: Annotated[bytes, AtMost(8)] = b""
    """See ``identify_weights``; only for models that have or are a fallback."""
    follows_demand: bool = False
    loads_in: tuple[Name, ...] = ()
    """The jurisdictions of the running sites that may load this version for a request."""
    is_unplaced: bool = False
    """All of them have lately refused to."""
    may_call: tuple[Text, ...] = ()
    """For a publisher's code: patterns of the models that it may call. Empty: any."""
    former_key: Annotated[bytes, AtMost(8)] = b""
    """The version that has answered in its place when its last load failed; empty if none is known to have."""
    graph: Annotated[bytes, AtMost(32)] = b""
    weights: Annotated[bytes, AtMost(32)] = b""
    """Its first two files, if it has more than one: an ONNX graph says where the tensors of its weights are."""
    base_name: Name = ""
    base_key: Annotated[bytes, AtMost(8)] = b""
    """For an adapter: the version that it changes. Its ``residency`` is then what both allow."""
    mark: Name = ""
    """For an adapter that ``follows_demand``; see ``placement_messages.with_mark``."""

    @property
    def queue_key(self) -> bytes:
        """The version whose speed, queue and engine its requests have."""
        return self.base_key or self.key

    @property
    def kind(self) -> ModelKind:
        """How its requests are handled."""
        return KINDS[self.kind_name]


class RemoteSite(Struct):
    """Another site that may answer requests."""

    site: Site
    name: Name
    region: Name
    tier: Name
    jurisdiction: Name
    """From its certificate, not from the site itself."""
    host: Annotated[str, AtMost(64)]
    data_port: Port
    status: Literal["alive", "suspect"]
    is_draining: bool
    rtt_ms: Annotated[float, Range(0.0, 1e9)]
    load: Annotated[float, Range(0.0, 1e6)]
    """As membership has heard it; 0 if that may be long ago."""
    serving: tuple[Served, ...]
    """Language models, whose times for a token do not fit into ``inventory``; a long one has them too."""
    inventory: Annotated[bytes, AtMost(2 * INVENTORY_ENTRY_BYTES * INVENTORY_MAX)] = b""
    """Its other models, served or refused; packed (``wire/model_inventory.py``).

    While a long list changes, it has parts of both the old and the new one.
    """
    closed: Text = ""
    """Why others cannot call it, by its own record; empty if they can."""
    is_metered: bool = False
    """It or this site pays for the traffic between them."""
    homes: tuple[Site, ...] = ()
    """Its homes if it is hidden; a connection may then take longer, and pass a relay."""
    needs_relay: bool = False
    """Both that site and this site are hidden, so every connection burdens a third site."""
    is_unrelayed: bool = False
    """It is not known to need a relay."""
    may_be_relayed: bool = False
    """It is hidden, or the last connection to it was relayed."""
    pays_for_traffic: bool = False
    """Its own link is metered, so it gets only requests that no other site can answer."""
    public_url: Text = ""
    """As in its record, so it may be any text."""
    is_restarting: bool = False
    """It is draining only because it starts again."""
    link_s: Annotated[float, Range(0.0, 1e9)] = 0.0
    """The round trip for which time limits allow (``link_limit_s``); 0 in a LAN."""
    is_distant: bool = False
    """See ``Member``."""

    def served(self, key: bytes) -> Served | None:
        """Its entry for a model; None if it does not serve it."""
        found = find_model(self.inventory, key)
        if self.serving and (found is None or not found.is_refused):
            found = next((served for served in self.serving if served.key == key), found)
        return None if found is None or found.is_refused else found

    def times_of(self, model: KnownModel) -> Served | None:
        """As ``served``, but with the base's entry for an adapter."""
        found = self.served(model.key)
        return self.served(model.base_key) or found if found is not None and model.base_key else found

    def says_failing(self, key: bytes) -> bool:
        """Whether it says that a model fails its requests now. Over a metered link, its word may be hours old."""
        return not self.is_metered and find_model(self.inventory, failing_key(key)) is not None


READERS_MAX = 512
"""Readers of one update: a helper for each range, as many replacements, and the aggregators.

Beyond that, the earliest readers are dropped.
"""


class BlobLabel(Struct):
    """A blob that members may fetch here, and the jurisdictions it may go to (empty = any)."""

    manifest: BlobDigest
    residency: Jurisdictions
    readers: Annotated[tuple[Site, ...], AtMost(READERS_MAX)] | None = None
    """For an update: the only sites that may fetch it."""


class MovedSite(Struct):
    """Where a site is now; certificates from before its move are valid for some more days."""

    site: Site
    jurisdiction: Name


class ViewChange(Struct):
    """The state of this site, and the entries of the gateway's view that are new, changed or gone."""

    site: Site
    name: Name
    jurisdiction: Name
    is_draining: bool
    local: tuple[LocalModel, ...] = ()
    known: tuple[KnownModel, ...] = ()
    sites: tuple[RemoteSite, ...] = ()
    blobs: tuple[BlobLabel, ...] = ()
    revoked: tuple[Site, ...] = ()
    groups: Annotated[tuple[Group, ...], AtMost(GROUPS_MAX)] = ()
    """Groups of jurisdictions from the trust log."""
    vocabulary: Annotated[tuple[Name, ...], AtMost(64)] = ()
    """The jurisdictions that certificates may contain; empty = any."""
    policies: tuple[Policy, ...] = ()
    """Only active ones."""
    throttled_because: Text = ""
    """Why the site takes no requests from other sites; empty if it does.

    The machine is too hot, or draws too much power.
    """
    refuses_all: bool = False
    """Whether it refuses requests of local applications too."""
    local_gone: tuple[ModelKey, ...] = ()
    known_gone: tuple[ModelKey, ...] = ()
    sites_gone: tuple[Site, ...] = ()
    blobs_gone: tuple[BlobDigest, ...] = ()
    revoked_gone: tuple[Site, ...] = ()
    policies_gone: tuple[Name, ...] = ()
    has_more: bool = False
    """Further changes follow at once; a new gateway answers nothing until it has all."""
    sites_restarting: tuple[Site, ...] = ()
    """Sites that have just stopped to restart, and will be back in seconds."""
    moved: tuple[MovedSite, ...] = ()


class AttachWorker(Struct):
    """A model worker is ready. Descriptors: [doorbell socket (SOCK_SEQPACKET), shared memory]."""

    index: int
    is_dedicated: bool = False
    """Whether the worker runs only one model, and the requests of all slots at once.

    Two more descriptors, of the same kinds, are then passed for the model's calls of other models.
    """
    residency: Jurisdictions = ()
    """Residency label of that model version, for calls that the code makes while it is loaded (empty = any)."""
    stays_here: bool = False
    """The code gets rows of a data set, so it may call only local models that are neither code nor upstream."""


class DetachWorker(Struct):
    """A model worker has ended: fail its requests at once (503, or retry at another site)."""

    index: int
    is_blameless: bool = False
    """A person or program ended it, so its requests were not the cause and may be retried."""


class WorkerHolds(Struct):
    """All models that a worker has loaded; also sent after each ``AttachWorker``."""

    index: int
    models: Annotated[tuple[ModelKey, ...], AtMost(DOCUMENTS_MAX)]
    server_group: Text = ""
    places: Counter = 0
    """For an upstream model: ``server_group`` and ``requests`` of ``ModelLoaded``."""
    slots: Counter | None = None
    """For an engine: how many slots of this connection may be used; None: all."""


class HoldChanged(Struct):
    """A shared worker has gained or lost one model. To repeat all each time would take long with thousands."""

    index: int
    model: ModelKey
    is_held: bool


class MovableModels(Struct):
    """The models that may be without a worker for a while, and are loaded again when requests wait for them."""

    models: Annotated[tuple[tuple[ModelKey, bool], ...], AtMost(DOCUMENTS_MAX)] = ()
    """Each with whether it has dedicated workers."""


class AuditProbe(Struct):
    """Write an audit entry that says that the log works again. Only ``Audited`` with the ``call`` 0 follows."""

    site: Site
    """This site."""


class Audited(Struct):
    """The audit entry of ``call`` is on disk; with an ``error`` the request must not be sent."""

    call: Counter
    error: Text


class Chained(Struct):
    """The audit chain has the journal's records up to ``journaled``; with an ``error`` it does not have them yet."""

    journaled: Counter
    error: Text = ""


class KeyClaimed(Struct):
    """The idempotency key of ``call`` is on disk; with an ``error`` the request must not run."""

    call: Counter
    is_new: bool
    error: Text


class RepositoryAnswered(Struct):
    """Result of ``RepositoryAsked``; a view that includes the change was sent before."""

    call: Counter
    status: Annotated[int, Range(200, 599)]
    """200, or the HTTP status of ``error``."""
    error: Text


class ApplicationToken(Struct):
    """A valid token of an application."""

    name: Name
    """The application's name."""
    hash: Identifier
    """SHA-256 of the token."""
    scopes: Annotated[tuple[Annotated[str, AtMost(70)], ...], AtMost(64)]
    """See ``agent.logic.serving.token_authentication``."""
    expires_at: float
    """Unix seconds; 0: never."""
    is_fleet: bool = False
    """It is from the catalog, so its name means the same at all sites."""
    models: tuple[str, ...] = ()
    """``ApplicationEntry.models``, which narrow its scopes."""
    jurisdictions: Jurisdictions = ()
    """Where sites accept a token of the fleet; empty: everywhere."""


class Applications(Struct):
    """All valid tokens and active entries; replaces the former ones. Sent before the first view.

    The gateway confirms with ``ApplicationsTaken``, so that an operator who revokes a token knows
    when it is refused.
    """

    call: Counter
    tokens: Annotated[tuple[ApplicationToken, ...], AtMost(TOKENS_AT_ONCE)]
    has_more: bool = False
    """The next message has further ones of the same ``call``."""
    entries: Annotated[tuple[ApplicationEntry, ...], AtMost(TOKENS_AT_ONCE)] = ()
    awaits_witnesses: bool = False
    """Further tokens are held back, because the site does not know yet whether they were revoked."""
    elsewhere: Annotated[tuple[ApplicationToken, ...], AtMost(TOKENS_AT_ONCE)] = ()
    """Tokens of the fleet that are valid only in other jurisdictions. They are refused with that reason."""
    exempts_local: bool = False
    """Whether requests that come through no proxy need no token, whatever ``GatewayLimits`` says."""


class ControlMetrics(Struct):
    """Metrics of the control process, in the Prometheus text format."""

    text: Annotated[str, AtMost(1 << 20)]


class CertificateRenewed(Struct):
    """The identity folder has a renewed certificate: use it for new connections."""


class CloseRelayed(Struct):
    """The site allows fewer relays now: end all its connections through relays."""


class StopServing(Struct):
    """Finish requests in progress, refuse new ones, and exit."""

    within_s: Annotated[float, Range(0.0, 3600.0)]
    """Requests that take longer are aborted."""
    is_followed: bool = False
    """Another gateway takes over the socket for applications: leave new connections to it, and refuse nobody."""


class DialEnded(Struct):
    """Answers ``DialAsked``: with the socket as its descriptor, or else with the error."""

    call: Counter
    errno: Annotated[int, Range(-1000, 1000)] = 0
    """Negative for a name that does not resolve; 0 if the error has no number."""
    error: Text = ""
    is_late: bool = False
    """Nobody has answered in time."""
    name: Text = ""
    """The DNS name that led to the site."""
    relay: Site | None = None


class Adopt(Struct):
    """Serve a connection as if the data port had accepted it. Descriptors: [its socket]."""

    is_member: bool
    """It is known to come from a member, so the limits for strangers do not apply."""
    relay: Site | None


class RelayStarted(Struct):
    """Copy between two sockets, then answer ``RelayEnded``. Descriptors: [the caller's, its target's]."""

    number: Counter
    caller: Site
    site: Site


# --- gateway -> control --------------------------------------------------------------------------
class GatewayReady(Struct):
    """All listeners are bound."""

    http_port: Port
    data_port: Annotated[int, Range(0, 65_535)]
    """0: the site listens at no port for others."""
    grpc_port: Annotated[int, Range(0, 65_535)] = 0
    """0: no gRPC."""
    metrics_port: Annotated[int, Range(0, 65_535)] = 0
    """0: metrics are on the applications' port only."""


class DialAsked(Struct):
    """Connect to the gateway of a member; answered with ``DialEnded``."""

    call: Counter
    site: Site


class RelayEnded(Struct):
    """The connection of ``RelayStarted`` is closed."""

    number: Counter
    bytes_there: Counter
    bytes_back: Counter


class RelayProbeRequest(Struct):
    """A request hears nothing through this relay: probe it now."""

    site: Site


@read_only
class AuditForward:
    """A request is about to be sent to ``receiver``: write the audit entry, then answer ``Audited``."""

    call: Counter
    request: Text
    model: Text
    receiver: Site
    label: Jurisdictions
    bytes: Counter
    trace: Text = ""
    """Trace id sent by the caller; empty if there is none."""
    policy: RulesDigest = b""
    """Digest of the jurisdictions, groups and policies used for the decision."""
    relay: Name = ""
    """Name of the site that relays it; empty if none does."""


class ClaimKey(Struct):
    """A request with this idempotency key is about to run: store the key, then answer ``KeyClaimed``."""

    call: Counter
    key: IdempotencyKey


class ReleaseKey(Struct):
    """The request of a claimed key did not run: forget the key."""

    key: IdempotencyKey


class AuditBlob(Struct):
    """Chunks of a blob are about to be sent to ``receiver``: write the audit entry, then answer ``Audited``."""

    call: Counter
    blob: BlobDigest
    receiver: Site
    label: Jurisdictions
    bytes: Counter
    """Size of the whole blob; 0 if only differences from it are sent."""
    policy: RulesDigest = b""
    relay: Name = ""


class BlobUnreadable(Struct):
    """A blob was found damaged while it was read for another site."""

    blob: BlobDigest


class AuditRefusal(Struct):
    """Equal requests that labels or policies forbid; see ``agent.logic.audit.refusals.RefusedRequests``."""

    site: Site
    """This site."""
    subject: Text
    who: Text
    why: Text
    count: Counter


@read_only
class AuditOutcome:
    """Result of a request announced by ``AuditForward``."""

    request: Text
    receiver: Site
    label: Jurisdictions
    bytes: Counter
    """Size of the response."""
    outcome: Text
    """HTTP status, or why there is none."""


class AuditRecords(Struct):
    """Entries that the audit journal has. No request waits for them, and the reply is ``Chained``."""

    records: Annotated[bytes, AtMost(AUDIT_RECORDS_BYTES_MAX)]
    """Consecutive records, as in the file (``audit.write_ahead_journal_format``)."""


class AuditRecordsRequest(Struct):
    """Somebody reads the audit log. The gateway sends its ``AuditRecords`` at once, and then returns this message."""

    call: Counter


class WorkerStuck(Struct):
    """A worker that runs the code of a model has not answered after the request's deadline: end it."""

    index: int


class RepositoryAsked(Struct):
    """An application asks to load or unload a model here; answered with ``RepositoryAnswered``."""

    call: Counter
    model: Name
    is_load: bool
    who: Text
    """The application, for a person."""


class ApplicationsTaken(Struct):
    """The tokens of ``call`` are used from now on."""

    call: Counter


class MetricsAsked(Struct):
    """Somebody reads the metrics; answered with ``ControlMetrics``."""


class PeerHealth(Struct):
    """A site that failed requests recently, or was checked because its record says that it cannot be called."""

    site: Site
    breaker: Literal["closed", "open", "half-open"]
    rest_s: Annotated[float, Range(0.0, 1e6)]
    """How long other sites are preferred; 0: no longer."""
    obstacle: Text = ""
    """Why it cannot be called at all; empty if it can."""


class FailingModel(Struct):
    """A model that fails this site's requests, here or at another site."""

    site: Site
    key: ModelKey
    why: Text
    rest_s: Annotated[float, Range(0.0, 1e6)] = 0.0
    """How long other sites are preferred."""
    is_outdated: bool = False
    """It has had no request for minutes."""
    is_one_worker: bool = False
    """Other workers of this site answer for it."""
    fails_check: bool = False
    """A request would probably fail there now, and none is due as its trial."""


CRASHING_MAX = 256
"""Applications and models whose crashes a gateway counts."""


class CrashingApplication(Struct):
    """An application whose requests keep crashing the engine of a model, here or at other sites."""

    tenant: Text
    key: ModelKey
    is_paused: bool


class PeerModelLateness(Struct):
    """How late a site has recently answered requests for one model."""

    site: Site
    key: ModelKey
    late_ms: Annotated[float, Range(-1e9, 1e9)]
    """Beyond round trip and run time."""
    weight: Annotated[float, Range(0.0, 1.0)]
    """1: just measured; 0: long ago."""
    service_ms: Annotated[float, Range(0.0, 1e9)]
    """The run time assumed in ``late_ms``."""
    runs: Annotated[float, Range(0.0, 1e9)] = 1.0
    """Number of runs assumed: the request's own, and those of the sender's earlier requests. 0: they are known."""


@read_only
class PeerLoad:
    """What a site has said about one of its queues in its last answer."""

    site: Site
    key: Annotated[bytes, AtMost(8)]
    """A model with a queue of its own; empty for the queue of all others."""
    amount: Annotated[float, Range(0.0, 1e9)]
    """With a ``key``, the expected wait in milliseconds; else the site's load."""
    age_s: float


class LastTextRequest(Struct):
    """The last request to a language model that came to this site."""

    key: ModelKey
    prompt: Counter
    """Its length, as estimated; all numbers are tokens."""
    answer: Counter
    known: Annotated[tuple[tuple[Site, Counter], ...], AtMost(KNOWN_MAX)]
    """How much of the prompt some sites had read before."""
    load_us: Counter = 0
    loaded: Annotated[tuple[Site, ...], AtMost(KNOWN_MAX)] = ()
    """See ``TextLength``."""


class Counted(Struct):
    """Requests of one model version at this site since the gateway started, or since the last message."""

    key: ModelKey
    requests: Counter
    """Errors included."""
    errors: Counter
    """Status 500 or 504, or lost with a worker."""
    times: Annotated[tuple[Counter, ...], AtMost(64)]
    """Requests in each interval of ``catalog.rollout_checks.BOUNDS_S``."""
    invalid: Counter = 0
    """Status 400; not included in ``requests``."""
    asked: Counter = 0
    missed: Counter = 0
    shared_errors: Counter = 0
    """These three as in ``catalog.rollout_checks.RequestCounts``."""


class Traffic(Struct):
    """Counts since the gateway started; sent when changed, at most once a second."""

    requests: Counter
    errors: Counter
    forwarded: Counter
    received: Counter
    in_flight: Counter
    """Requests that the model workers have or that wait for them."""
    slots: Counter
    service: tuple[tuple[ModelKey, Counter], ...]
    """Moving average of each local model's run time, microseconds."""
    wait_us: Counter = 0
    """Expected waiting time of a request here."""
    peers: Annotated[tuple[PeerHealth, ...], AtMost(KNOWN_MAX)] = ()
    pairs: Annotated[tuple[PeerModelLateness, ...], AtMost(KNOWN_MAX)] = ()
    in_flight_code: Counter = 0
    """Requests that the code of models answers or that wait for it."""
    own_queues: Annotated[tuple[ModelKey, ...], AtMost(DOCUMENTS_MAX)] = ()
    """Models with code, each with a queue of its own.

    For them, ``service`` includes the expected wait, ``wait_us`` does not concern them.
    """
    counted: Annotated[tuple[Counted, ...], AtMost(KNOWN_MAX)] = ()
    token_times: Annotated[tuple[tuple[ModelKey, Counter, Counter], ...], AtMost(DOCUMENTS_MAX)] = ()
    """Microseconds that each language model here takes for a token of the prompt, and for one of the answer."""
    texts: Annotated[tuple[LastTextRequest, ...], AtMost(KNOWN_MAX)] = ()
    loads: Annotated[tuple[PeerLoad, ...], AtMost(KNOWN_MAX)] = ()
    own_waits: Annotated[tuple[tuple[ModelKey, Counter], ...], AtMost(DOCUMENTS_MAX)] = ()
    """Expected waits of ``own_queues`` that ``service`` lacks (``GOSSIPED_LOAD_SITES_MAX``), microseconds."""
    demand: Annotated[tuple[tuple[ModelKey, Counter, bool], ...], AtMost(DOCUMENTS_MAX)] = ()
    """The models that have had requests in the last second: how many are unanswered, and whether some have to wait."""
    failing: Annotated[tuple[FailingModel, ...], AtMost(KNOWN_MAX)] = ()
    crashing: Annotated[tuple[CrashingApplication, ...], AtMost(CRASHING_MAX)] = ()


class ViewInUse(Struct):
    """Tells which models the gateway serves to other sites by its current view; sent when that changes."""

    models: Annotated[tuple[ModelKey, ...], AtMost(DOCUMENTS_MAX)]
    """Models that are ready here."""
    is_draining: bool


class ModelsUsed(Struct):
    """Requests of this site's models since the last message of this kind; only models that had any."""

    counted: Annotated[tuple[Counted, ...], AtMost(KNOWN_MAX)]


class RequestsEnded(Struct):
    """For the site's history: the requests since the last message of this kind. An idle gateway sends it too."""

    took_ms: Counter
    models: Annotated[tuple[tuple[str, Requests, Requests], ...], AtMost(ENDED_MODELS_MAX)]
    """The name or ``WHOLE_SITE``, the requests of this site's applications, and those of other sites."""
    origins: Annotated[tuple[Origin, ...], AtMost(ORIGINS_MAX)] = ()
    """The labels of the requests that were run or forwarded."""


TO_GATEWAY = Tagged(
    {
        1: ViewChange,
        2: AttachWorker,
        3: DetachWorker,
        4: Audited,
        5: BlobLabel,
        6: CertificateRenewed,
        7: RepositoryAnswered,
        8: Applications,
        9: ControlMetrics,
        10: WorkerHolds,
        11: KeyClaimed,
        12: LivenessCheck,
        13: StopServing,
        14: Chained,
        15: DialEnded,
        16: Adopt,
        17: RelayStarted,
        18: GatewaySettings,
        19: MovableModels,
        20: CloseRelayed,
        21: AuditRecordsRequest,
        22: HoldChanged,
        40: UsageCountsRequest,
        41: UsageReportMade,
        42: UsageSiteRevoked,
        50: Grants,
        51: ReportsRequest,
        52: LimitsResumed,
        53: CoordinatorUnreachable,
        60: NoHostFound,
        61: HostFound,
    }
)
FROM_GATEWAY = Tagged(
    {
        1: GatewayReady,
        2: AuditForward,
        3: Traffic,
        4: RepositoryAsked,
        5: ApplicationsTaken,
        6: MetricsAsked,
        7: AuditOutcome,
        8: ClaimKey,
        9: ReleaseKey,
        10: AuditBlob,
        11: Pong,
        12: BlobUnreadable,
        13: WorkerStuck,
        14: ModelsUsed,
        15: AuditRefusal,
        16: ViewInUse,
        17: DialAsked,
        18: RelayEnded,
        19: RelayProbeRequest,
        20: RequestsEnded,
        21: AuditRecords,
        22: AuditRecordsRequest,
        30: AuditProbe,
        40: UsageCounted,
        41: UsageReportAsked,
        50: LimitReports,
        60: DemandCounted,
    }
)


def model_key(name: str, version: str) -> bytes:
    """The 8-byte key of a model version (first bytes of SHA-256 of ``name:version``)."""
    return hashlib.sha256(f"{name}:{version}".encode()).digest()[:8]


def base_key(adapter: ModelVersion) -> bytes:
    """The key of the version that an adapter changes."""
    name, _, version = adapter.base.partition(":")
    return model_key(name, version)
