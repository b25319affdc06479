"""The audit log. Times are Unix seconds."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class ReceiptRow(JsonObject):
    """The end of a log, as a witness has seen it."""

    witness: str
    name: str
    sequence: int
    hash: str
    seen_at: float


class GapRow(JsonObject):
    """A period of which entries may be lost."""

    since: float | None
    """None: since the site began."""
    until: float


class AuditVerification(JsonObject):
    """``GET /1/audit/verify``."""

    site: str
    findings: list[str]
    """Empty: the log is sound."""
    first: int
    last: int
    alarms: list[str]
    witnesses: list[ReceiptRow]
    gaps: Sequence[GapRow] = ()


class Transfers(JsonObject):
    """The sum of entries with one kind, label and receiver."""

    kind: str
    label: list[str]
    jurisdiction: str
    """The receiver's, by its certificate at that time."""
    entries: int
    bytes: int


class JudgedTransfers(Transfers):
    """Transfers of the site's own data."""

    answered: int
    bytes_back: int
    is_within: bool | None
    """Whether the label allowed that jurisdiction; None if nobody knows any more where the receiver was."""


class EgressRow(JudgedTransfers):
    """What has left for the site with the id ``receiver``."""

    receiver: str
    name: str


class RelayedRow(Transfers):
    """What has passed a relay. With the kind ``carried``, the site is the relay, and ``entries`` are connections."""

    relay: str
    relay_jurisdiction: str
    sender: str
    sender_jurisdiction: str
    name: str
    """The receiver's."""
    unmeasured: int
    """The connections whose bytes are not known."""


class SentRow(JsonObject):
    """What has left for one receiver, by content."""

    name: str
    jurisdiction: str
    content: str
    of: str
    """The job, model, stream or data set."""
    what: str
    """Both in words."""
    entries: int
    bytes: int
    first_at: float
    last_at: float


class ReviewRow(JsonObject):
    """A signature of code that has begun or ceased to count."""

    at: float
    digest: str
    approved: bool
    reviewer: str
    key: str


class CommandRow(JsonObject):
    """What an admin has ordered, and from which site."""

    at: float
    command: str
    by: str
    site: str


class AccessRow(JsonObject):
    """Who has used the samples of a data set, or the images of a source."""

    at: float
    by: str
    action: str
    dataset: str
    entries: int
    last_at: float
    detail: str
    erasure: str = ""
    """The id of the erasure of which it is a step."""
    completed_at: float | None = None


class AuditReport(JsonObject):
    """``GET /1/audit/report``: sums of the data that has left."""

    rows: list[EgressRow]
    sent: Sequence[SentRow] = ()
    relayed: Sequence[RelayedRow] = ()
    """The part of ``rows`` that has passed a relay, and what this site has carried for others."""
    reviews: Sequence[ReviewRow] = ()
    commands: Sequence[CommandRow] = ()
    access: Sequence[AccessRow] = ()
    gaps: Sequence[GapRow] = ()
    """Those that overlap the report's period."""


class FlowRow(JudgedTransfers):
    """What has left for the site of this name."""

    what: str
    site: str


class ReasonRow(JsonObject):
    """Transfers that were refused, or have failed, for one reason."""

    what: str
    who: str
    why: str
    count: int
    last_at: float


class FlowFile(JsonObject):
    """A file in a flow. Each site that has supplied a part of it has the whole size in its own log."""

    flow: int
    """Its index in ``flows``."""
    digest: str
    """The first digits."""
    bytes: int
    bin: int
    """The index in ``bytes_by_bin`` at which it counts."""


class FlowSums(JsonObject):
    """What has left and what was refused, added up for a picture."""

    flows: list[FlowRow]
    refused: list[ReasonRow]
    failed: list[ReasonRow]
    since: float | None
    """The start of the plot; None without entries."""
    bin_s: float
    bytes_by_bin: list[int]
    refused_by_bin: list[int]
    files: Sequence[FlowFile] = ()
    """The largest."""


class FlowsOwner(JsonObject):
    """The site whose log it is, and the end of the period."""

    site: str
    name: str
    jurisdiction: str
    until: float | None


class Flows(FlowsOwner, FlowSums):
    """``GET /1/audit/flows``, and the question ``data-flows``."""

    relayed: Sequence[RelayedRow] = ()


class AuditEntryRow(JsonObject):
    """One stored entry and its hash, in base64."""

    sequence: int
    entry: str
    hash: str


class AuditEntries(JsonObject):
    """``GET /1/audit/entries``."""

    rows: list[AuditEntryRow]


class PackedReceipt(JsonObject):
    """A receipt and the passport of its witness, in base64."""

    receipt: str
    passport: str


class AuditProof(JsonObject):
    """``GET /1/audit/proof``: whose log it is, and its witnesses' receipts."""

    site: str
    root: str
    passport: str
    receipts: list[PackedReceipt]


class WitnessedLog(JsonObject):
    """``GET /1/audit/witnessed``: what this site has witnessed of another's log."""

    receipt: ReceiptRow | None
    alarm: str
