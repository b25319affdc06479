"""Calls between sites over mutual TLS on the mesh port: one request, one reply, MessagePack bodies.

A call is ``POST /mesh/1/call`` with ``CALLS.pack(request)``; the response is
``REPLIES.pack(reply)``. The caller's certificate says who it is, so messages do not name their
sender.
"""

import math
from typing import Annotated, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.audit_witness_messages import Receipt, SignedAuditHead
from agent.wire.backup_messages import (
    BackupCall,
    BackupPiece,
    BackupPieceRequest,
    BackupProgress,
    BackupReply,
    BackupsHeld,
    BackupsRequest,
    DropBackups,
    HoldBackup,
)
from agent.wire.catalog_documents import RANGES_MAX, BlobDigest, Document, Key, Stamp
from agent.wire.data_report import DataReport
from agent.wire.erasure_messages import (
    ErasureCall,
    ErasureOrdered,
    ErasureRecords,
    ErasureReply,
    OrderList,
    OrderSecrets,
    OrdersRequest,
    SecretsRequest,
)
from agent.wire.limit_messages import BalancesRequest, Grants, LimitReports, ReportsRequest, Statements
from agent.wire.limits import (
    ANSWER_BYTES_MAX,
    DOCUMENTS_MAX,
    HEADS_MAX,
    INVENTORIES_PER_CALL_MAX,
    INVENTORY_MAX,
    MEMBERS_MAX,
    QUESTION_BYTES_MAX,
    REGISTER_VALUE_BYTES_MAX,
    TRUST_ENTRY_BYTES_MAX,
)
from agent.wire.membership_records import (
    INVENTORY_ENTRY_BYTES,
    CertificateChain,
    Counter,
    Identifier,
    LoadPercent,
    Name,
    Signed,
    Site,
)
from agent.wire.messagepack_codec import AtMost, Length, Range, Tagged, omitted
from agent.wire.placement_messages import (
    ClaimVerdicts,
    DemandReferred,
    ModelsDeclined,
    PlacementCall,
    PlacementReply,
    RecordReply,
    RecordRequest,
    ReplicaClaims,
    ReplicaReply,
    ReplicaRequest,
)
from agent.wire.round_results import RoundResult
from agent.wire.secure_sum_messages import (
    MaskedVector,
    MaskRequest,
    SharesReleased,
    SharesRequest,
    SignatureRequest,
    SumCall,
    SumKey,
    SumRefused,
    SumReply,
    SurvivorsSigned,
)
from agent.wire.spare_messages import FilesLost, SpareRequest, SpareTaken
from agent.wire.statistics_messages import (
    MaskedSums,
    MaskedSumsRequest,
    NoSumsYet,
    StatisticsOffer,
    StatisticsOfferRequest,
)
from agent.wire.training_work import Lease, Spans, Work
from agent.wire.trust_heads import TrustHeads
from agent.wire.usage_records import KeepUsage, UsageKept
from agent.wire.witness_record_messages import StoreWitnessRecord, WitnessRecordStored

JobName = Annotated[str, AtMost(80)]
Metrics = Annotated[tuple[tuple[Annotated[str, AtMost(32)], float], ...], AtMost(16)]
"""Results of evaluating parameters on a site's hold-out data, e.g. ("accuracy", 0.91), ("holdout",
1200.0)."""
AUC_CLASSES_MAX = 100
BINS_PER_CLASS = 128
"""Bins per class. With ``AUC_CLASSES_MAX``, this limits a histogram to 100 KiB."""
ByClass = Annotated[tuple[Counter, ...], AtMost(10_000)]
Sum = Annotated[float, Range(0.0, math.inf)]


class MetricCounts(Struct):
    """Sums over held-out rows, from which the built-in metrics follow (``agent.logic.training.built_in_metrics``)."""

    rows: Counter
    loss: Sum
    """Cross-entropy, or squared error."""
    absolute_error: Sum = 0.0
    actual: ByClass = ()
    """Rows of each class; empty for a regression. A single entry stands for too many classes."""
    predicted: ByClass = ()
    correct: ByClass = ()
    shift: Annotated[int, Range(0, 15)] = 0
    """The number of low bits that are dropped from the histogram's keys."""
    histogram: Annotated[bytes, AtMost(8 * BINS_PER_CLASS * AUC_CLASSES_MAX)] = b""
    """Pairs of a key and its rows, each 32 bits, little-endian."""

    def __post_init__(self) -> None:
        """Refuse counts that do not add up."""
        is_whole = sum(self.actual) == sum(self.predicted) == self.rows >= sum(self.correct)
        lengths = {len(self.actual), len(self.predicted), len(self.correct)}
        if len(lengths) > 1 or (self.actual and not is_whole) or len(self.histogram) % 8:
            raise ValueError("the counts do not add up")


# --- state sync (anti-entropy) -------------------------------------------------------------------
PRINT_BYTES = 8
"""Two of 10,000 documents have the same print in one of 10^11 catalogs."""
PARTS = 256
"""A catalog is divided into parts by the first byte of each document's print. After one change
among 50,000 documents, two sites compare only 200 of them. Members are divided by the first byte of their ids."""
MEMBER_PART_BYTES = 4
"""Digest of one part of the members."""
MEMBER_HEAD_BYTES = 21
PackedHeads = Annotated[bytes, AtMost(MEMBER_HEAD_BYTES * MEMBERS_MAX)]
"""Heads of members, joined (``agent.logic.site.mesh.member_tree``)."""


class MemberHead(Struct):
    """The newest record of one member that the sender knows."""

    site: Site
    sequence: Counter
    issued_at: Counter = omitted(0)
    """Start of its newest known passport, Unix seconds, so that renewed ones spread too. 0: an
    older version."""


class DocumentHead(Struct):
    """The version of one document that the sender knows."""

    key: Key
    stamp: Stamp
    author: Identifier
    body8: Annotated[bytes, AtMost(8)] = b""
    """First 8 bytes of SHA-256 of the body, because one author may sign two bodies with one
    stamp."""


TrustEntries = Annotated[tuple[Annotated[bytes, AtMost(TRUST_ENTRY_BYTES_MAX)], ...], AtMost(1024)]
"""Packed trust log entries (``agent.logic.identity.trust_log_entries``), each after those it builds on."""


class Introduction(Struct):
    """A member's record, and the passport that proves its identity."""

    passport: CertificateChain
    """Its chain is empty if the receiver has it already."""
    record: Signed


class SyncRequest(Struct):
    """Lists what the caller knows, so that the receiver can reply with what it lacks."""

    me: Introduction
    members: Annotated[tuple[MemberHead, ...], AtMost(MEMBERS_MAX)]
    documents: Annotated[tuple[DocumentHead, ...], AtMost(HEADS_MAX)]
    trust: TrustHeads | None = None
    """None: an older version, which gets no entries."""
    prints: Annotated[bytes, AtMost(PRINT_BYTES * DOCUMENTS_MAX)] = omitted(b"")
    """Replaces ``documents`` if the receiver has set ``knows_prints``: the first 8 bytes of SHA-256
    of each packed head, because decoding thousands of heads in every sync takes too long."""
    catalog: Annotated[bytes, AtMost(8)] = omitted(b"")
    """Replaces both: the digest of the whole catalog. If it differs, the reply contains
    ``parts``."""
    parts: Annotated[bytes, AtMost(PARTS // 8)] = omitted(b"")
    """A bit for each catalog part that differs; ``prints`` then covers these parts only."""
    load_percent: LoadPercent | None = omitted(None)
    skips_members: bool = omitted(False)
    """Only catalog and trust log are to be compared."""
    trust_digest: Annotated[bytes, AtMost(8)] = omitted(b"")
    """Replaces ``trust``. If it differs, the reply contains ``trust``."""
    members_digest: Annotated[bytes, AtMost(8)] = omitted(b"")
    """Replaces ``members``: the root of their hash tree. If it differs, the reply contains ``member_parts``."""
    member_parts: Annotated[bytes, AtMost(PARTS // 8)] = omitted(b"")
    """Replaces ``members`` and ``members_digest``: a bit for each part of the members that ``member_heads`` lists."""
    member_heads: PackedHeads = omitted(b"")


class SyncReply(Struct):
    """What the caller lacks, and a list of what the replying site lacks, to be sent with Push."""

    members: Annotated[tuple[Introduction, ...], AtMost(MEMBERS_MAX)]
    documents: Annotated[tuple[Document, ...], AtMost(HEADS_MAX)]
    wanted_members: Annotated[tuple[Site, ...], AtMost(MEMBERS_MAX)]
    wanted_documents: Annotated[tuple[Key, ...], AtMost(HEADS_MAX)]
    has_more: bool = False
    """This is one page: send another request."""
    trust: TrustHeads | None = None
    """Which trust log entries the replying site knows; the caller sends those it lacks with Push."""
    trust_entries: TrustEntries = ()
    """Trust log entries that the caller lacks; to be applied before the rest of the message."""
    wall_ms: Counter = omitted(0)
    """Clock of the replying site (Unix time), for comparison; 0: an older version."""
    wanted_prints: Annotated[bytes, AtMost(PRINT_BYTES * DOCUMENTS_MAX)] = omitted(b"")
    """Replaces ``wanted_documents`` if the request contained prints."""
    knows_prints: bool = omitted(False)
    """The caller may send ``prints`` next time."""
    knows_parts: bool = omitted(False)
    """The caller may send ``catalog`` next time."""
    parts: Annotated[bytes, AtMost(PRINT_BYTES * PARTS)] = omitted(b"")
    """Digest of each part of the catalog, if the whole differs; the next request covers the
    differing parts."""
    load_percent: LoadPercent | None = omitted(None)
    member_parts: Annotated[bytes, AtMost(MEMBER_PART_BYTES * PARTS)] = omitted(b"")
    """Digest of each part of the members, if the whole differs."""
    wanted_heads: PackedHeads = omitted(b"")
    """Replaces ``wanted_members``: the replying site's heads of the members of which the caller knows more."""


class Push(Struct):
    """What the receiver said it lacks."""

    members: Annotated[tuple[Introduction, ...], AtMost(MEMBERS_MAX)]
    documents: Annotated[tuple[Document, ...], AtMost(HEADS_MAX)]
    trust_entries: TrustEntries = ()


class Done(Struct):
    """The call was carried out."""


class Declined(Struct):
    """The call was understood and not carried out."""

    reason: Annotated[str, AtMost(400)]
    is_withheld: bool = omitted(False)
    """A residency or a privacy floor forbids the answer to ``SiteAsked``. Releases before 0.5 never set it."""
    is_arriving: bool = omitted(False)
    """The answer to a call with ``is_probe``: the blobs that it needs are arriving, so repeat it."""


# --- the register (CASPaxos) ---------------------------------------------------------------------
class Ballot(Struct, order=True):
    """Totally ordered; ``proposer`` is unique for ever (site, boot epoch, nonce)."""

    number: Annotated[int, Range(0, 2**62)]
    proposer: Annotated[bytes, AtMost(48)]


Value = Annotated[bytes, AtMost(REGISTER_VALUE_BYTES_MAX)]


class Prepare(Struct):
    """CASPaxos phase 1."""

    job: JobName
    ballot: Ballot


class Promise(Struct):
    """The acceptor will refuse lower ballots. ``value`` is what it accepted last, with ballot ``accepted``."""

    ballot: Ballot
    accepted: Ballot | None
    value: Value | None


class Accept(Struct):
    """CASPaxos phase 2."""

    job: JobName
    ballot: Ballot
    value: Value


class Accepted(Struct):
    """The acceptor has stored the value on disk."""

    ballot: Ballot


class Conflict(Struct):
    """The acceptor has promised a higher ballot."""

    promised: Ballot


class Read(Struct):
    """Asks for the last accepted value. If a majority answers with the same ballot, it is committed."""

    job: JobName
    wants_committed: bool = omitted(False)
    """Also return the last committed value known there, because the caller reaches no majority."""
    succeeds: Site | None = omitted(None)
    """The committee's only member, which has lost the register. The caller wants to continue the job."""


class ReadReply(Struct):
    """The last accepted value, if any."""

    accepted: Ballot | None
    value: Value | None
    generation: Counter = omitted(0)
    """Number of the latest committee known here; it may still be taking over."""
    members: Annotated[tuple[Site, ...], AtMost(5)] = omitted(())
    others: Annotated[tuple[Site, ...], AtMost(5)] = omitted(())
    end: Value | None = omitted(None)
    """The job's final value, if this site knows that it was committed, even if it did not hold the
    register."""
    committed: Value | None = omitted(None)
    """The last committed value known here, if requested."""
    copy: Value | None = omitted(None)
    """A committed value whose blobs are all here. This and the next fields answer ``Read.succeeds``."""
    successor: Site | None = omitted(None)
    """The site that this one supports."""
    is_witness: bool = omitted(False)
    """This process was reading the register before it was lost."""


# --- rounds --------------------------------------------------------------------------------------
Parts = Annotated[tuple[BlobDigest, ...], AtMost(RANGES_MAX)]
PEERS_MAX = 10
"""With the aggregator and the committee, as many sources as one fetch takes."""
LEASES_TOLD_MAX = 4
"""Those of a site's update, of its trainer, and for its next two rounds."""


class UpdateParts(Struct):
    """Content of a blob that lists the parts of an update, in order."""

    parts: Parts


class Notice(Struct):
    """Tells a site that the job's register has changed; the receiver reads the register to verify it."""

    job: JobName
    epoch: Counter
    round: Counter
    """Number of committed rounds."""
    aggregator: Site
    generation: Counter = omitted(0)
    """Number of the committee, from a committed value (``election.committee_reconfiguration``)."""
    members: Annotated[tuple[Site, ...], AtMost(5)] = omitted(())
    """The committee; empty: the one in the job document."""
    others: Annotated[tuple[Site, ...], AtMost(5)] = omitted(())
    evaluate: BlobDigest | None = omitted(None)
    """Evaluate these parameters on the local hold-out data. Older versions ignore this and return
    no metrics."""
    model: BlobDigest | None = omitted(None)
    """Evaluate this export of those parameters instead. Older versions ignore this and return no
    ``verdict``."""
    peers: Annotated[tuple[Site, ...], AtMost(PEERS_MAX)] = omitted(())
    """Sites to fetch the parameters from besides the committee; empty: any site.

    For large parameters these are some sites of the round, otherwise the aggregator.
    """
    has_ended: bool = omitted(False)
    """The job is over, so this is no invitation.

    The receiver answers ``Done``, and tells other sites once it has read the end from the register.
    """
    count_for: Counter = omitted(0)
    """No invitation either: the aggregator of a standing job asks for the rows that would be new in this cycle."""
    lease: Lease | None = omitted(None)
    """The receiver's samples of the job's shared dataset; None if it has none yet."""
    result: RoundResult | None = omitted(None)
    """No invitation either: the open round will probably commit this, so the receiver can begin to apply it."""


class NoticeReply(Struct):
    """Whether this site takes part in the job, or why not."""

    participates: bool
    reason: Annotated[str, AtMost(400)] = ""
    metrics: Metrics = omitted(())
    """Metrics of the parameters in ``evaluate``."""
    is_evaluating: bool = omitted(False)
    """The evaluation is still running: repeat the call soon."""
    samples: Counter = omitted(0)
    """Samples on which this site is training now; 0: none."""
    done: Annotated[float, Range(0.0, 1.0)] = omitted(0.0)
    """Fraction of the training steps that are done."""
    awaits_approval: bool = omitted(False)
    """It takes no part yet, because its operator has not approved the job's code."""
    counts: MetricCounts | None = omitted(None)
    """The counts behind ``metrics``, if the job has built-in metrics."""
    is_personal: bool = omitted(False)
    """``metrics`` depend on tensors that stay at this site."""
    verdict: Annotated[str, AtMost(16)] = omitted("")
    """Of the file in ``model``: ``agrees``, or else ``differs`` or ``failed`` with a ``reason``."""
    key: SumKey | None = omitted(None)
    """In a job with secure sums: replaces ``metrics`` and ``counts``, which leave only in a sum."""
    fallback: Annotated[str, AtMost(16)] = omitted("")
    """With ``differs``: only the file's names are wrong, and an export that is limited to this would agree.

    See ``agent.logic.bundles.answer_checks``.
    """
    rows: Annotated[str, AtMost(16)] = omitted("")
    """The kind of rows on which the file's answers were checked. Older versions compare only its outputs."""
    gave_up_on: BlobDigest | None = omitted(None)
    """In a job with secure sums, if the notice has no epoch: the parameters for which this site will offer no key."""
    is_queued: bool = omitted(False)
    """The site waits for its engine to provide hosts. ``done`` then only shows that the site is not hung."""
    new_rows: Counter = omitted(0)
    """The answer to ``count_for``; see ``EgressPolicy.told_new_rows``."""
    is_spent: bool = omitted(False)
    """The data set's privacy budget does not cover that cycle."""
    is_downloading: bool = omitted(False)
    """The files that the site is to train from, or to evaluate, are arriving there."""
    leases: Annotated[tuple[Lease, ...], AtMost(LEASES_TOLD_MAX)] = omitted(())
    """The samples that the site uses, which an earlier aggregator may have leased to it."""


class Volunteer(Struct):
    """Asks the aggregator to invite the sender again, whatever it has answered before."""

    job: JobName


class Offer(Struct):
    """Offers an update for ``round`` (counted from 1), trained from the parameters ``base``, to be fetched."""

    job: JobName
    epoch: Counter
    round: Counter
    base: BlobDigest
    update: BlobDigest
    samples: Annotated[int, Range(1, 2**40)]
    metrics: Metrics
    """Metrics of the parameters in ``base``."""
    after: Counter = omitted(0)
    until: Counter = omitted(0)
    """For a region's update: it covers the region's own rounds from ``after`` + 1 to ``until``; 0:
    a site's update."""
    parts: Parts = omitted(())
    """Set if several sites compute the mean together: one blob for each part of the update's file.
    ``update`` is then a blob that lists them (``UpdateParts``)."""
    counts: MetricCounts | None = omitted(None)
    """The counts behind ``metrics``, if the job has built-in metrics."""
    data: DataReport | None = omitted(None)
    """The columns that it was trained on; None: an older version."""
    key: SumKey | None = omitted(None)
    """For a secure sum. ``update`` is then the digest of the key; there is nothing to fetch, and no metrics."""
    spans: Spans = omitted(())
    """The samples of the job's shared dataset that it was trained on."""
    work: Work | None = omitted(None)


class Withdraw(Struct):
    """The sender will have no update for this round (training failed, data is gone)."""

    job: JobName
    epoch: Counter
    round: Counter
    reason: Annotated[str, AtMost(400)]
    is_final: bool = omitted(False)
    """Further attempts of this site would fail too, because of the job's code or because its data were unreadable."""
    data: DataReport | None = omitted(None)
    """The columns that the code had read when it failed."""
    is_of_region: bool = omitted(False)
    """The sender aggregates a region, and that will have no update. Older sites ignore the call, and wait."""


class OfferReply(Struct):
    """``collected``: accepted; ``stale``: the job has moved on, read the register; ``elsewhere``: wrong aggregator."""

    outcome: Literal["collected", "stale", "elsewhere"]


End = Literal["finished", "failed", "cancelled"]


class JobTombstone(Struct):
    """The job is over and deleted here except for this summary; see ``agent.logic.federation.state.tombstone``."""

    job: JobName
    end: End
    round: Counter
    result: BlobDigest | None
    """The exported model if there is one, else the last parameters."""
    model_bytes: Counter
    """Size of the exported model; 0: ``result`` is not a model."""


class Summand(Struct):
    """One part of one update, and its weight in the mean."""

    part: BlobDigest
    site: Site
    """The site that has it."""
    weight: Annotated[int, Range(1, 2**40)]
    started_from: BlobDigest | None
    """Set if the update was trained from older parameters than the round's; then only its change is
    added."""


class AllowFetch(Struct):
    """The aggregator names sites that average a part of the round, and may therefore fetch the receiver's update."""

    job: JobName
    sites: Annotated[tuple[Site, ...], AtMost(RANGES_MAX)]


class SumRange(Struct):
    """Asks the receiver to fetch one part of all updates of a round and compute their mean.

    The reply comes when it is done. A repeated call waits for the same computation.
    """

    job: JobName
    epoch: Counter
    round: Counter
    base: BlobDigest
    """The parameters from which the round started."""
    part: Annotated[int, Range(0, RANGES_MAX - 1)]
    parts: Annotated[int, Range(1, RANGES_MAX)]
    summands: Annotated[tuple[Summand, ...], AtMost(MEMBERS_MAX)]
    is_probe: bool = omitted(False)
    """As in ``Keep``."""
    is_early: bool = omitted(False)
    """Only fetch these parts, and answer ``Done`` at once: the round still collects. For jobs that ``is_split``."""


class RangeSummed(Struct):
    """The mean of this part; the caller fetches it."""

    range: BlobDigest


class RangeNotSummed(Struct):
    """The mean could not be computed because of these parts."""

    missing: Annotated[tuple[BlobDigest, ...], AtMost(MEMBERS_MAX)]
    """They could not be fetched."""
    spoiled: Annotated[tuple[BlobDigest, ...], AtMost(MEMBERS_MAX)]
    """They are invalid."""
    reason: Annotated[str, AtMost(400)]


class Keep(Struct):
    """Asks the receiver to fetch and store these blobs before a round that refers to them is committed."""

    job: JobName
    blobs: Annotated[tuple[BlobDigest, ...], AtMost(8)]
    is_probe: bool = omitted(False)
    """The last call has timed out: if the blobs are still arriving, say so at once (``Declined.is_arriving``)."""
    result: RoundResult | None = omitted(None)
    """The receiver can compute some of the blobs from this, instead of fetching them."""


class Watch(Struct):
    """Replied to when the job is past (epoch, round), or after 20 s. If the call breaks, read the register."""

    job: JobName
    epoch: Counter
    round: Counter


class TakeOver(Struct):
    """The sender cannot reach the living aggregator of this epoch: take over if you reach both.

    If the aggregator itself is the sender, it cannot make the job's first parameters.
    """

    job: JobName
    epoch: Counter


class Nominate(Struct):
    """Asks the receiver to look at the job, and to claim it if it has no aggregator.

    The sender is a committee member that finds no aggregator and cannot aggregate itself. The reply is ``Done`` if the
    receiver can aggregate, else ``Declined``.
    """

    job: JobName


class JobProgressRequest(Struct):
    """Asks a committee member how far the job is, and why it has no aggregator."""

    job: JobName


DECLINES_TOLD_MAX = 8


class JobProgressReply(Struct):
    """A job as one site sees it."""

    committed: Value | None
    """The last committed value known there."""
    vacant_s: Annotated[float, Range(0.0, 1e12)] | None = None
    """For how long it has known no working aggregator; None: it knows one."""
    cannot_vote: Annotated[str, AtMost(400)] = ""
    """Why it does not vote; empty if it does."""
    cannot_aggregate: Annotated[str, AtMost(400)] = ""
    """Why it does not claim; empty if it does."""
    collisions: Counter = 0
    """Its claims in a row that were pre-empted."""
    has_majority: bool = True
    """A majority has answered its last read and its last claim."""
    declined: Annotated[tuple[tuple[Annotated[str, AtMost(400)], Counter], ...], AtMost(DECLINES_TOLD_MAX)] = ()
    """Reasons of the sites that it has nominated in vain, and how many gave each."""


class Have(Struct):
    """Asks which of these blobs the receiver has completely."""

    blobs: Annotated[tuple[BlobDigest, ...], AtMost(256)]


class HaveReply(Struct):
    """One answer per blob, in order."""

    held: Annotated[tuple[bool, ...], AtMost(256)]


class IssuerKeyRequest(Struct):
    """An operator wants to make the receiver an issuer: create a key and return the request for it."""


class IssuerKeyOffer(Struct):
    """A packed ``IssuerRequest`` (``agent.logic.identity.issuer_certification``)."""

    request: Annotated[bytes, AtMost(TRUST_ENTRY_BYTES_MAX)]


class WitnessRequest(Struct):
    """Asks the receiver to remember where the sender's audit log ends."""

    testimony: SignedAuditHead


class Witnessed(Struct):
    """The testimony is on disk."""

    receipt: Receipt


class ReceiptRequest(Struct):
    """Asks where this site's audit log ended, as far as the receiver has witnessed it."""

    site: Site


class ReceiptReply(Struct):
    """The latest testimony that this site has witnessed."""

    receipt: Receipt | None


class InventoriesRequest(Struct):
    """Asks for the model lists of these sites."""

    sites: Annotated[tuple[Site, ...], AtMost(INVENTORIES_PER_CALL_MAX)]


class Inventory(Struct):
    """A site's packed model list (``wire/model_inventory.py``)."""

    site: Site
    packed: Annotated[bytes, AtMost(INVENTORY_ENTRY_BYTES * INVENTORY_MAX)]


class ModelReasonRequest(Struct):
    """Asks why the receiver does not serve a model that it should; answered by ``Declined`` with the reason."""

    key: Annotated[bytes, Length(8)]
    """See ``membership_records.Served``."""


class CohortRequest(Struct):
    """Asks the aggregator who takes part in the job's open round; for display."""

    job: JobName


class CohortReportEntry(Struct):
    """A participating site or region, as its aggregator sees it."""

    site: Site
    state: Annotated[str, AtMost(16)]
    reason: Annotated[str, AtMost(400)]
    region: Annotated[str, AtMost(64)] = ""


COHORT_TOLD_MAX = 1000
"""More than a person reads."""


class CohortReport(Struct):
    """The participants; missing and failed ones come first."""

    members: Annotated[tuple[CohortReportEntry, ...], AtMost(COHORT_TOLD_MAX)]
    waiting_for: Annotated[str, AtMost(400)]


class Inventories(Struct):
    """The requested lists that the site knows completely, as many as fit."""

    known: Annotated[tuple[Inventory, ...], AtMost(INVENTORIES_PER_CALL_MAX)]


class DialBack(Struct):
    """Asks the receiver to try to connect to the sender's ports, as its record names them."""


class DialedBack(Struct):
    """Result of ``DialBack``."""

    closed: Annotated[int, Range(0, 255)]
    """Ports that could not be reached, as ``membership_records.InboundBlock``."""
    detail: Annotated[str, AtMost(400)]
    """The errors, for a person; empty if there were none."""


class AdminProof(Struct):
    """An admin's answer to a site's challenge (``agent.logic.identity.admin_challenges``)."""

    author: Identifier
    """Id of the admin's key."""
    challenge: Annotated[bytes, Length(16)]
    signature: Annotated[bytes, Length(64)]


class SiteAsked(Struct):
    """Asks the receiver one of the questions of ``agent.wire.questions``."""

    question: Name
    arguments: Annotated[bytes, AtMost(QUESTION_BYTES_MAX)]
    """A JSON object."""
    proof: AdminProof | None = None
    """Needed for questions that only admins may ask."""
    person: Annotated[str, AtMost(512)] = omitted("")
    """Who asks in the sender's web UI. It is no argument, because admins may send any arguments."""


class SiteAnswered(Struct):
    """The answer to ``SiteAsked``."""

    body: Annotated[bytes, AtMost(ANSWER_BYTES_MAX)]
    """A JSON object."""


Call = (
    SyncRequest
    | Push
    | Prepare
    | Accept
    | Read
    | Notice
    | Offer
    | Withdraw
    | Keep
    | Watch
    | Have
    | IssuerKeyRequest
    | WitnessRequest
    | ReceiptRequest
    | SumRange
    | InventoriesRequest
    | DialBack
    | TakeOver
    | ModelReasonRequest
    | CohortRequest
    | SiteAsked
    | StoreWitnessRecord
    | KeepUsage
    | BackupCall
    | AllowFetch
    | Volunteer
    | Nominate
    | JobProgressRequest
    | StatisticsOfferRequest
    | MaskedSumsRequest
    | SumCall
    | ErasureCall
    | LimitReports
    | ReportsRequest
    | BalancesRequest
    | PlacementCall
    | RecordRequest
    | SpareRequest
    | FilesLost
)
Reply = (
    SyncReply
    | Done
    | Declined
    | Promise
    | Accepted
    | Conflict
    | ReadReply
    | JobProgressReply
    | NoticeReply
    | OfferReply
    | HaveReply
    | IssuerKeyOffer
    | Witnessed
    | ReceiptReply
    | JobTombstone
    | RangeSummed
    | RangeNotSummed
    | Inventories
    | DialedBack
    | CohortReport
    | SiteAnswered
    | WitnessRecordStored
    | UsageKept
    | BackupReply
    | StatisticsOffer
    | MaskedSums
    | NoSumsYet
    | SumReply
    | Grants
    | ErasureReply
    | Statements
    | PlacementReply
    | RecordReply
    | SpareTaken
)
DerivesFrom = Literal["job", "itemized", "open to members", "no data"]
"""What the reply to a call derives from. ``job``: the rows of the named job, whose residency then applies.
``itemized``: whoever makes the reply asks the policy. The others are as in ``agent.daemon.api.data_provenance``."""
_CALLS: dict[int, tuple[type, DerivesFrom]] = {
    1: (SyncRequest, "open to members"),
    2: (Push, "open to members"),
    3: (Prepare, "job"),
    4: (Accept, "job"),
    5: (Read, "job"),
    6: (Notice, "job"),
    7: (Offer, "job"),
    8: (Withdraw, "no data"),
    9: (Keep, "job"),
    10: (Watch, "open to members"),
    11: (Have, "open to members"),
    12: (IssuerKeyRequest, "no data"),
    13: (WitnessRequest, "open to members"),
    14: (ReceiptRequest, "open to members"),
    15: (SumRange, "job"),
    16: (InventoriesRequest, "open to members"),
    17: (DialBack, "no data"),
    18: (TakeOver, "no data"),
    19: (ModelReasonRequest, "itemized"),
    20: (CohortRequest, "job"),
    21: (SiteAsked, "itemized"),
    35: (Nominate, "no data"),
    36: (JobProgressRequest, "job"),
    38: (Volunteer, "no data"),
    47: (StatisticsOfferRequest, "itemized"),
    48: (MaskedSumsRequest, "itemized"),
    49: (AllowFetch, "no data"),
    50: (MaskRequest, "job"),
    51: (SignatureRequest, "job"),
    52: (SharesRequest, "job"),
    70: (KeepUsage, "open to members"),
    80: (LimitReports, "open to members"),
    81: (ReportsRequest, "no data"),
    82: (BalancesRequest, "itemized"),
    90: (DemandReferred, "open to members"),
    91: (ReplicaRequest, "open to members"),
    92: (ReplicaClaims, "open to members"),
    93: (RecordRequest, "open to members"),
    94: (HoldBackup, "open to members"),
    95: (BackupsRequest, "open to members"),
    96: (BackupPieceRequest, "open to members"),
    97: (DropBackups, "no data"),
    98: (StoreWitnessRecord, "no data"),
    104: (SpareRequest, "open to members"),
    105: (FilesLost, "no data"),
    100: (ErasureOrdered, "open to members"),
    101: (OrdersRequest, "no data"),
    102: (SecretsRequest, "itemized"),
    106: (ErasureRecords, "no data"),
}
CALLS = Tagged({tag: call for tag, (call, _) in _CALLS.items()})
CALL_DERIVES_FROM = dict(_CALLS.values())
REPLIES = Tagged(
    {
        1: SyncReply,
        2: Done,
        3: Declined,
        4: Promise,
        5: Accepted,
        6: Conflict,
        7: ReadReply,
        8: NoticeReply,
        9: OfferReply,
        10: HaveReply,
        11: IssuerKeyOffer,
        12: Witnessed,
        13: ReceiptReply,
        14: JobTombstone,
        15: RangeSummed,
        16: RangeNotSummed,
        17: Inventories,
        18: DialedBack,
        19: CohortReport,
        20: SiteAnswered,
        35: JobProgressReply,
        46: NoSumsYet,
        47: StatisticsOffer,
        48: MaskedSums,
        50: MaskedVector,
        51: SurvivorsSigned,
        52: SharesReleased,
        53: SumRefused,
        70: UsageKept,
        80: Grants,
        82: Statements,
        90: ModelsDeclined,
        91: ReplicaReply,
        92: ClaimVerdicts,
        93: RecordReply,
        94: BackupProgress,
        95: BackupsHeld,
        96: BackupPiece,
        98: WitnessRecordStored,
        104: SpareTaken,
        100: ErasureRecords,
        101: OrderList,
        102: OrderSecrets,
    }
)
