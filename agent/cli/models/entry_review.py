"""Looks at changes to the entries of applications before they are signed."""

from collections.abc import Collection, Mapping

from agent.cli.shared.client import AdminClient
from agent.foundation.errors import UsageError
from agent.wire.catalog_documents import Body, Key, Scope
from agent.wire.documents.application import ApplicationEntry


class EntryReview:
    """Cannot tell whether all sites would keep to an entry, so it lets none change. A feature replaces it."""

    def __init__(self, client: AdminClient) -> None:
        self._client = client

    def check(self, changed: Collection[Body], present: Mapping[Key, Body]) -> None:
        """Raise ``UsageError`` for changes that must not be signed."""
        entered = {body.name for body in (*present.values(), *changed) if isinstance(body, ApplicationEntry)}
        for body in changed:
            if isinstance(body, ApplicationEntry | Scope) and body.name in entered:
                raise UsageError(
                    f"application {body.name} cannot be changed from here",
                    why="this program lacks the feature that checks its entry",
                    mend="use a program that has it",
                )
