"""Orders to erase a person at all sites, what each site states about them, and the calls that carry both."""

from dataclasses import field
from typing import Annotated, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.wire.limits import MEMBERS_MAX
from agent.wire.membership_records import CertificateChain, Identifier, Name
from agent.wire.messagepack_codec import AtMost, Length, Range

ORDER_ID_BYTES: Final = 12
SITE_PREFIX_BYTES: Final = 8
"""No two members share so much of their ids."""
ORDERS_MAX: Final = 50_000
"""Ten years of a large fleet. Each takes about a kilobyte of memory."""
BATCH_MAX: Final = 200
"""Orders in one call or one search, so that neither takes long."""
STATEMENTS_MAX: Final = 2000
"""In one reply, which then has 3 MB. Further sites are asked themselves."""
REASON_CHARS_MAX: Final = 600

OrderId = Annotated[bytes, Length(ORDER_ID_BYTES)]
OrderIds = Annotated[tuple[OrderId, ...], AtMost(BATCH_MAX)]
Signature = Annotated[bytes, Length(64)]
UnixTime = Annotated[float, Range(0, 1e11)]
Envelope = Annotated[bytes, AtMost(40)]
"""An order's secret, which only one site can unwrap. Empty: there is none for that site."""
State = Literal["done", "working", "incomplete", "declined"]


class SearchTerms(Struct):
    """How the key is searched for."""

    dataset: Name
    """As the officer has named it. Sites search their other data sets too."""
    column: Annotated[str, AtMost(200)] = ""
    """Its ``person`` at the ordering site."""
    similar: Literal["", "erase", "keep"] = ""
    unsearchable: bool = False


class Roster(Struct):
    """The sites at the time of an order, each with its name and the beginning of its id."""

    sites: Annotated[tuple[tuple[Name, Annotated[bytes, Length(SITE_PREFIX_BYTES)]], ...], AtMost(MEMBERS_MAX)]


class Order(Struct):
    """Every member may have it. Only its random secret leads to the person's key."""

    cluster: Identifier
    at: UnixTime
    terms: SearchTerms
    residencies: Annotated[tuple[Annotated[tuple[Name, ...], AtMost(64)], ...], AtMost(64)]
    """Each of these labels must allow a site that gets the key."""
    keepers: Annotated[tuple[Name, ...], AtMost(8)]
    """The sites that keep the envelopes and the statements; first the ordering one."""
    roster: Identifier
    """The digest of the roster, which many orders share."""
    officer: Annotated[bytes, AtMost(32)] = b""
    """The public key that signs it."""
    ephemeral: Annotated[bytes, AtMost(32)] = b""
    """The X25519 public key of the envelopes. This and the next are empty in a draft."""
    sealed_key: Annotated[bytes, AtMost(2048)] = b""


class SignedOrder(Struct):
    """A packed ``Order`` with its officer's signature."""

    body: Annotated[bytes, AtMost(8192)]
    signature: Signature


class Statement(Struct):
    """What a site says about an order. It has neither counts nor cells."""

    order: OrderId
    at: UnixTime
    state: State
    was_found: bool = False
    reason: Annotated[str, AtMost(REASON_CHARS_MAX)] = ""


class SignedStatement(Struct):
    """A packed ``Statement``, which anybody can verify with the cluster's root certificate."""

    body: bytes
    signature: Signature
    passport: CertificateChain


class ErasureOrdered(Struct):
    """Delivers an order, also again. The reply is ``ErasureRecords`` with statements."""

    order: SignedOrder
    roster: Roster
    envelopes: Annotated[tuple[Envelope, ...], AtMost(MEMBERS_MAX)] = ()
    """For a keeper, in the order of the roster, and without the keeper's own."""
    wants_all: bool = False
    """Also the statements of other sites."""
    wants_retry: bool = False
    """The site searches again if its erasure is not complete."""


class ErasureRecords(Struct):
    """As a call, what the receiver is to keep. As a reply, what was asked for."""

    orders: Annotated[tuple[SignedOrder, ...], AtMost(BATCH_MAX)] = ()
    rosters: Annotated[tuple[Roster, ...], AtMost(BATCH_MAX)] = ()
    statements: Annotated[tuple[SignedStatement, ...], AtMost(STATEMENTS_MAX)] = ()


class OrdersRequest(Struct):
    """Asks for ``ErasureRecords`` with these orders, or without any for an ``OrderList``."""

    ids: OrderIds = ()
    digest: Annotated[bytes, AtMost(32)] = b""
    """Of the ids of the caller's orders."""


class OrderList(Struct):
    """The orders that a site has."""

    ids: Annotated[tuple[OrderId, ...], AtMost(ORDERS_MAX)] | None
    """None: the same as the caller."""
    is_informed: bool
    """Since its start, the site has caught up with the orders of the fleet."""


class SecretsRequest(Struct):
    """A site asks this only for orders to which its settings consent."""

    ids: OrderIds


class OrderSecrets(Struct):
    """For each order its secret, or else the caller's envelope, as far as the site has them and residency allows."""

    secrets: Annotated[tuple[tuple[OrderId, Envelope], ...], AtMost(BATCH_MAX)] = field(repr=False)


ErasureCall = ErasureOrdered | ErasureRecords | OrdersRequest | SecretsRequest
ErasureReply = ErasureRecords | OrderList | OrderSecrets
