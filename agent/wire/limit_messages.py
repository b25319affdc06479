"""What sites, gateways and coordinators tell each other about the limits of applications."""

from enum import IntEnum
from typing import Annotated, Final

from agent.foundation.frozen_struct import Struct
from agent.wire.membership_records import Counter, Name
from agent.wire.messagepack_codec import AtMost, Length, Range, omitted

RUN_BYTES: Final = 8
BATCH_MAX: Final = 100
"""Applications in one message, which then takes a few milliseconds to handle."""
AMOUNT_MAX: Final = 2**53
"""Sums are cut off here, so that a wrong count of a model server cannot make a message invalid."""


class Limit(IntEnum):
    """The limits that an application may have. The longest comes first, so that a refusal names it."""

    TOKENS_PER_MONTH = 1
    REQUESTS_PER_MONTH = 2
    TOKENS_PER_DAY = 3
    REQUESTS_PER_DAY = 4
    TOKENS_PER_MINUTE = 5
    REQUESTS_PER_MINUTE = 6
    REQUESTS_AT_ONCE = 7


Run = Annotated[bytes, Length(RUN_BYTES)]
Share = Annotated[float, Range(0.0, 1.0)]
Seconds = Annotated[float, Range(0.0, 8e9)]
Period = Annotated[int, Range(0, 10_000_000)]


class Count(Struct):
    """A site's use of one limit."""

    limit: Limit
    period: Period
    """The start of a quota's day or month, in quarters of an hour of Unix time; else 0."""
    total: Counter
    """Used in this run and period. It only grows, so a repeated report counts once."""
    pending: Counter
    """The part of ``total`` that no coordinator has confirmed."""
    held: Counter
    """Set aside for requests that still run."""
    known: Counter
    """The fleet's use of a quota according to the last grant. A new coordinator begins with it."""


class SlotClaim(Struct):
    """A site's need for slots of ``requests_at_once``."""

    size: Counter
    """The limit, for a coordinator whose catalog does not have it yet."""
    running: Counter
    waiting: Counter
    kept: Counter
    """The most that the site runs until it has the answer."""


class SlotGrant(Struct):
    """The answer to a ``SlotClaim``."""

    slots: Counter
    """The site may begin a request while fewer run there."""
    is_scarce: bool
    """The site must return each slot as soon as it is idle."""
    is_recalling: bool
    """Other sites have been asked for their idle slots, so the site should claim again before it refuses requests."""


class LimitReport(Struct):
    """What one application has used at one site."""

    application: Name
    run: Run
    """Random; new whenever the totals begin at 0."""
    number: Counter
    """Rises with each report of the run."""
    demand: Counter
    """Requests since the last report, refused ones included."""
    pending_s: Seconds
    """Age of the oldest use that is pending."""
    lease_s: Annotated[float, Range(0.0, 600.0)]
    """What is held is free again after this time without a report."""
    wants_places: bool
    """A site of 0.5 keeps refusing requests because too many run at once. Later ones send ``slots``."""
    share: Share
    """As in the last grant; 0 if there was none."""
    counts: Annotated[tuple[Count, ...], AtMost(len(Limit))]
    slots: SlotClaim | None = omitted(None)
    """None without ``requests_at_once``, and from a site of 0.5."""


class Balance(Struct):
    """The fleet's use of one limit."""

    limit: Limit
    period: Period
    used: Annotated[float, Range(0.0, AMOUNT_MAX)]
    held: Counter
    """Set aside for running requests; in a grant, only those of the other sites."""


Balances = Annotated[tuple[Balance, ...], AtMost(len(Limit))]


class Grant(Struct):
    """A coordinator's answer to the report with this run and number."""

    application: Name
    run: Run
    number: Counter
    wall_s: Seconds
    """The coordinator's clock, by which days and months turn."""
    share: Annotated[float, Range(1e-6, 1.0)]
    """The part of what is left that the site may use until its next grant."""
    sites: Counter
    """How many sites the application uses now."""
    balances: Balances
    idle_share: Share = 0.0
    """The sum of the shares of other sites that need no places for requests at once now; 1 if none does."""
    is_recounted: bool = True
    """False while the stored usage of some site has not been read, so that more of a quota may be used."""
    slots: SlotGrant | None = omitted(None)
    """None if the report had no claim, and from a coordinator of 0.5."""


class LimitReports(Struct):
    """From a gateway to its control process, and from there to a coordinator, which replies with ``Grants``."""

    reports: Annotated[tuple[LimitReport, ...], AtMost(BATCH_MAX)]


class Grants(Struct):
    """Lacks the applications whose limits the coordinator does not know yet."""

    grants: Annotated[tuple[Grant, ...], AtMost(BATCH_MAX)]


class ReportsRequest(Struct):
    """Tells a site that its grants are outdated. It reports, and gives up its idle slots."""

    applications: Annotated[tuple[Name, ...], AtMost(BATCH_MAX)]


class LimitsResumed(Struct):
    """Gives a new gateway the last reports of the one before, and any gateway the kind of the site's link."""

    is_metered: bool
    reports: Annotated[tuple[LimitReport, ...], AtMost(BATCH_MAX)] = ()


class CoordinatorUnreachable(Struct):
    """Tells a gateway that its reports will probably get no answer: the site does not hear their coordinator."""

    applications: Annotated[tuple[Name, ...], AtMost(BATCH_MAX)]


class BalancesRequest(Struct):
    """Asks a coordinator on behalf of an operator; it replies with ``Statements``."""

    applications: Annotated[tuple[Name, ...], AtMost(BATCH_MAX)]


class Statement(Struct):
    """The fleet's use of one application's limits."""

    application: Name
    balances: Balances
    is_recounted: bool
    """False while the stored usage of some site has not been read, so that more of a quota may be used."""


class Statements(Struct):
    """Lacks the applications whose residency does not include the caller."""

    statements: Annotated[tuple[Statement, ...], AtMost(BATCH_MAX)]
