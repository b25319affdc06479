"""The answers about erasures for the fleet. Ids, keys and packed messages are in hexadecimal."""

from agent.foundation.json_object import JsonObject


class OrderDraft(JsonObject):
    """What the officer seals."""

    order: str
    roster: str
    recipients: list[str]
    """The key of each site in the roster; empty if it may not get the person's key."""


class PlacedOrder(JsonObject):
    """An order that is stored."""

    erasure: str
    kept_at: list[str]
    """The other sites that have it."""


class ListedErasure(JsonObject):
    """An order, with this site's own state."""

    erasure: str
    ordered_at: int
    officer: str
    dataset: str
    state: str | None
    reason: str


class ErasureList(JsonObject):
    """The orders, the oldest first."""

    erasures: list[ListedErasure]


class SiteOutcome(JsonObject):
    """One site in a receipt."""

    site: str
    state: str
    at: int | None
    was_found: bool
    reason: str


class ReceiptText(JsonObject):
    """The part of a receipt that follows from its proof."""

    format: str
    erasure: str
    cluster: str
    officer: str
    ordered_at: int
    dataset: str
    similar: str | None
    issued_by: str
    issued_at: int
    is_complete: bool
    was_found: bool
    done: list[str]
    waiting: list[str]
    not_taking_part: list[str]
    sites: list[SiteOutcome]


class Receipt(ReceiptText):
    """The receipt of an erasure."""

    proof: str
    """A packed ``Proof`` in base64."""
    signature: str
