"""The usage of applications, as sites store it, copy it and report it.

A site counts into *ledgers*, and begins new ones at each start. So a ledger has only one writer ever, whatever is
restored or cloned, and of two copies the one with the higher sequence number is the later.

A restricted ledger may have no copy. So it has a *receipt*: a ledger without rows, which any site may keep
because it names no application or model. A receipt without its ledger shows that usage is lost.

A *gap* is a ledger without rows too. It is copied like any other, so it outlives its site. A gap that ends at
0 is a *mark* (``agent.features.applications.logic.usage.departures``).
"""

from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Jurisdictions, Name, Site
from agent.wire.messagepack_codec import AtMost, Length, Range
from agent.wire.origin import Origin

QUARTER_S: Final = 900
"""Hours and days of every time zone begin at a quarter of an hour."""
LEDGER_S: Final = 28 * 86_400
"""The time that one ledger covers. Ledgers expire as a whole."""
LEDGER_ID_BYTES: Final = 12
ROWS_MAX: Final = 1000
"""Rows or sums in one message between sites: about 80 kB, which a site reads in 10 ms."""
LEDGERS_MAX: Final = 400
"""Ledgers in one message. So many ids fit into a question."""
LABELS_MAX: Final = 1024
"""Residency labels of one request: its own, and one for each policy."""
REPORT_BYTES_MAX: Final = 15 << 20
"""An application's report must fit into one message to the gateway."""
REPORT_S_MAX: Final = 55.0
"""Time for an application's report; most clients give up after 60 s."""

FIGURES: Final = (
    "requests",
    "prompt_tokens",
    "cached_tokens",
    "answer_tokens",
    "estimated_tokens",
    "compute_us",
    "unmeasured",
    "target_met",
    "target_missed",
    "fallbacks",
    "calls",
)
"""docs/operate/usage.md explains them."""

Figures = Annotated[tuple[Counter, ...], Length(len(FIGURES))]
Labels = Annotated[tuple[Jurisdictions, ...], AtMost(LABELS_MAX)]
LedgerId = Annotated[bytes, Length(LEDGER_ID_BYTES)]
UnixTime = Annotated[int, Range(0, 10**11)]
RowKey = tuple[UnixTime, Name, Name, Name, Name, Name]
"""The start of a quarter of an hour, the application, the model that has done the work, the requested model, the site
that has answered, and the outcome."""
Parameters = tuple[tuple[str, str], ...]
"""See ``agent.features.applications.logic.usage.query``."""
Cursor = tuple[LedgerId, RowKey]
"""The last row that was read."""


class Gap(Struct):
    """A site has run a release that keeps no usage."""

    until: UnixTime
    boot_epoch: Counter
    """The latest start of that site of which the writer knew."""


class Ledger(Struct):
    """The requests with the same restrictions that one run of a site has taken within ``LEDGER_S``."""

    id: LedgerId
    site: Site
    site_name: Name
    start: UnixTime
    labels: Labels = ()
    """Each must allow a place."""
    has_floor: bool = False
    """No other site may get it."""
    jurisdiction: Name = ""
    """Where the site was."""
    receipt_for: LedgerId | None = None
    gap: Gap | None = None

    @property
    def home(self) -> tuple[Site, Name]:
        """The site has seen the requests, so it may get the ledger back, whatever the labels say, until it moves."""
        return self.site, self.jurisdiction

    @property
    def origins(self) -> list[Origin]:
        """What its figures derive from."""
        return [Origin("request", "", label, self.has_floor) for label in self.labels or [()]]


class LedgerHead(Struct):
    """How much of a ledger a site has."""

    ledger: Ledger
    sequence: Counter
    """Each change of a row takes the next number."""
    changed_at: UnixTime


class LedgerPart(Struct):
    """The rows that have changed between the sequence numbers ``after`` and ``head.sequence``, each with its own."""

    head: LedgerHead
    after: Counter
    rows: Annotated[tuple[tuple[RowKey, Counter, Figures], ...], AtMost(ROWS_MAX)] = ()


class KeepUsage(Struct):
    """Asks a site to keep copies. A part without rows only asks how much it has."""

    parts: Annotated[tuple[LedgerPart, ...], AtMost(LEDGERS_MAX)]


class UsageKept(Struct):
    """For each part, the sequence number up to which the ledger is on the site's disk."""

    sequences: Annotated[tuple[Counter, ...], AtMost(LEDGERS_MAX)]


class LedgersRequest(Struct):
    """The arguments of ``usage-ledgers``."""

    query: Parameters
    after: bytes = b""
    """The last id of the previous page."""
    reported_in: Annotated[tuple[Name, ...], AtMost(LEDGERS_MAX)] = ()
    """Leave out the ledgers that one of these jurisdictions may get."""


class LedgerList(Struct):
    """The answer to ``usage-ledgers``, in the order of the ids."""

    heads: Annotated[tuple[LedgerHead, ...], AtMost(LEDGERS_MAX)]
    has_more: bool = False
    withheld: tuple[tuple[Site, Name], ...] = ()
    """The homes of further ledgers, which the asker may not get."""
    problem: str = ""
    """Why the site may lack some of its own usage."""
    withheld_applications: tuple[Name, ...] = ()
    unlisted: Annotated[tuple[LedgerId, ...], AtMost(LEDGERS_MAX)] = ()
    """Ledgers that the site has, but that are withheld or belong to an earlier part."""
    receipts: Annotated[tuple[Ledger, ...], AtMost(LEDGERS_MAX)] = ()
    """For ledgers that the site does not have."""
    last: bytes = b""
    """The last id that this page covers."""
    gaps: Annotated[tuple[LedgerHead, ...], AtMost(LEDGERS_MAX)] = ()
    """Of any time, because one may correct another."""


class UsageSumsRequest(Struct):
    """The arguments of ``usage-sums``."""

    query: Parameters
    ledgers: Annotated[tuple[LedgerId, ...], AtMost(LEDGERS_MAX)]
    after: Cursor | None = None


class UsageSums(Struct):
    """The answer to ``usage-sums``: the figures of each group. Those of further pages are added to them."""

    sums: Annotated[tuple[tuple[tuple[str, ...], Figures], ...], AtMost(ROWS_MAX)]
    next: Cursor | None = None


class UsageCounted(Struct):
    """Gateway to control process: the requests that have ended since the last message of this kind."""

    rows: tuple[tuple[Labels | None, RowKey, Figures], ...]
    """None stands for labels beyond ``RESTRICTIONS_MAX``."""
    call: Counter = 0
    """Of the ``UsageCountsRequest`` that it answers."""
    under_way: Counter = 0
    """With ``call``: the requests that began before the site was closed, and are not counted yet."""
    has_unreported_quotas: bool = False


class UsageCountsRequest(Struct):
    """Control process to gateway: send ``UsageCounted`` now, because a report is being made."""

    call: Counter
    closes: bool = False
    """The drained site is about to be retired; see ``UsageCounts.is_closed``."""


class UsageSiteRevoked(Struct):
    """Control process to gateway: whether the members refuse this site as revoked; its trust log may lack that."""

    is_shut_out: bool


class UsageReportAsked(Struct):
    """Gateway to control process: an application asks for its usage."""

    call: Counter
    query: Parameters


class UsageReportMade(Struct):
    """Control process to gateway: the HTTP response, in JSON."""

    call: Counter
    status: Counter
    body: Annotated[bytes, AtMost(REPORT_BYTES_MAX)]
