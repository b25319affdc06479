"""Reads the publishers of a site's catalog."""

from collections.abc import Sequence
from typing import Any

from agent.cli.shared.catalog_document_submission import B, find_bodies
from agent.cli.shared.client import AdminClient
from agent.foundation.errors import UsageError
from agent.wire.documents.publisher import KEY_CLAIM, PUBLISHER, KeyClaim, Publisher


class PublisherDocuments:
    """The publishers and claims, in the form that ``agent.logic.identity.publishers`` takes."""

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
