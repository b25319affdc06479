"""What features add to ``atoll apply``, ``diff``, ``rollback`` and ``model push``."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from agent.cli.shared.client import AdminClient
from agent.drivers.system.feature_registry import load_all
from agent.wire.catalog_documents import Body, Key

Documents = dict[Key, Body]


@dataclass(frozen=True, kw_only=True)
class CatalogHooks:
    """Each function gets documents of all kinds, and picks those of its feature."""

    complete: Callable[[AdminClient, Documents, Documents], Documents] = lambda _client, wanted, _present: wanted
    """Takes the wanted and the present documents, and returns the wanted ones with what a file does not say."""
    check: Callable[[AdminClient, Sequence[Body]], None] = lambda *_: None
    """Takes the changed documents before they are signed, and raises ``UsageError`` if one cannot work."""
    warn_of_version: Callable[[AdminClient, str, str], None] = lambda *_: None
    """Takes the name and the metadata of a model that is being pushed, and names the documents that it would harm."""
    list_warnings: Callable[[AdminClient, Collection[Body], Collection[Body]], list[str]] = lambda *_: []
    """Takes the changed and the present documents, and returns what the operator is warned of before signing."""
    is_unproven: Callable[[AdminClient, Body], bool] = lambda *_: False
    """Whether the rollout of a present document has not passed."""
    after_apply: Callable[[AdminClient, Collection[Body]], None] = lambda *_: None
    """Takes all documents of the file, once the catalog has them."""


def load_hooks() -> list[CatalogHooks]:
    """Return the hooks of all features."""
    return load_all(lambda manifest: manifest.commands.catalog_hooks)


def list_feature_warnings(client: AdminClient, changed: Collection[Body], present: Collection[Body]) -> list[str]:
    """Return the warnings of all features about a change."""
    return [warning for hooks in load_hooks() for warning in hooks.list_warnings(client, changed, present)]
