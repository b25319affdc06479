"""Reads the publishers of a site's catalog, and what a command's own key may do if it is one of theirs."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Self

from agent.cli.shared.catalog_document_submission import B, find_bodies, unpack_body
from agent.cli.shared.client import AdminClient, Json
from agent.foundation.errors import UsageError
from agent.wire.documents.publisher import KEY_CLAIM, PUBLISHER, KeyClaim, Publisher


class PublisherDocuments:
    """The publishers and claims, in the form that ``agent.identity.publishers`` takes."""

    def __init__(self, client: AdminClient) -> None:
        self._bodies: dict[type, list[Any]] = {Publisher: [], KeyClaim: []}
        try:
            self._bodies[Publisher] = find_bodies(client, Publisher, PUBLISHER)
            self._bodies[KeyClaim] = find_bodies(client, KeyClaim, KEY_CLAIM)
        except UsageError:
            self.is_supported = False  # an agent of an older release does not know these kinds
        else:
            self.is_supported = True

    def of_kind(self, kind: type[B]) -> Sequence[B]:
        """See ``Bodies``."""
        return self._bodies[kind]


@dataclass(frozen=True, slots=True)
class SignerScope:
    """The limits of a command's key; an admin's has none."""

    publisher: Publisher | None = None
    too_old: Sequence[str] = ()
    """Names of the sites that cannot check its signature."""

    @classmethod
    def read(cls, answer: Json) -> Self:
        """Read the result of ``check_can_publish``."""
        body = unpack_body(answer["publisher"]) if "publisher" in answer else None
        return cls(body, answer["too_old"]) if isinstance(body, Publisher) else cls()
