"""Orphans: documents that this site took while their key could sign, and that nobody took over when it was removed.

A site cannot prove to others that such a document is older than the removal, so it passes on none, and what an orphan
grants is void. What it forbids stays forbidden at this site, until an admin signs a newer document of that name.
"""

from collections.abc import Iterator
from dataclasses import replace
from typing import TypeVar

from agent.foundation.database_write_requests import Delete, Put
from agent.wire.catalog_documents import (
    Body,
    Deployment,
    Document,
    EnrolmentKey,
    FleetSettings,
    Job,
    Key,
    ModelVersion,
    Policy,
    Release,
    Review,
    Reviewer,
    Scope,
    Submitter,
    UnknownDocument,
    key_of,
)
from agent.wire.messagepack_codec import pack

B = TypeVar("B", bound=Body)
Grant = Scope | Submitter | Reviewer | EnrolmentKey
"""The kinds that let in whoever has a secret."""


def withdrawn(body: Body) -> Body:
    """Return the document that ends this one."""
    match body:
        case ModelVersion():
            return replace(body, is_retired=True)
        case Job():
            return replace(body, is_cancelled=True)
        case Release():
            return replace(body, is_withdrawn=True)
        case Reviewer():
            return replace(body, is_active=False, kept=())
        case Review() | UnknownDocument():
            return body
        case Deployment() | Policy() | Scope() | Submitter() | EnrolmentKey() | FleetSettings():
            return replace(body, is_active=False)


def is_withdrawn(body: Body) -> bool:
    """Whether the document ends an earlier one."""
    return not isinstance(body, Review | UnknownDocument) and body == withdrawn(body)


class Orphans:
    """The newest orphan of each name; there are at most as many as the catalog once held."""

    def __init__(self) -> None:
        """Start without any."""
        self._found: dict[Key, tuple[Document, Body]] = {}

    def __iter__(self) -> Iterator[tuple[Document, Body]]:
        """Iterate over the documents with their bodies."""
        return iter(self._found.values())

    def of_kind(self, kind: type[B]) -> list[tuple[Document, B]]:
        """Return those of one kind."""
        return [(document, body) for document, body in self if isinstance(body, kind)]

    def add(self, document: Document, body: Body) -> None:
        """Remember a document whose key was removed."""
        known = self._found.get(key_of(body))
        if known is None or known[0].stamp < document.stamp:
            self._found[key_of(body)] = document, body

    def limited(self, document: Document, body: Body) -> Body:
        """Return what counts of a valid document: one that an orphan has ended or replaced must not come back."""
        known = self._found.get(key_of(body)) if self._found else None
        if known is None or known[0].stamp <= document.stamp or known[1] == body:
            return body
        # A new token in the place of an old one revokes that, too.
        is_ended = isinstance(body, Grant) or (
            isinstance(body, Deployment | Job | ModelVersion) and is_withdrawn(known[1])
        )
        return withdrawn(body) if is_ended else body

    def valid_arrived(self, document: Document, body: Body) -> list[Put | Delete]:
        """Forget the orphan that a valid document replaces; return the rows to change.

        An older document takes the orphan's row, so the orphan gets another. Earlier releases ignore that row.
        """
        key = key_of(body)
        if (known := self._found.get(key)) is None:
            return []
        kind = f"orphan {key.kind}"
        if document.stamp < known[0].stamp:
            return [Put("documents", {"kind": kind, "name": key.name, "document": pack(known[0])})]
        del self._found[key]
        return [Delete("documents", (kind, key.name))]
