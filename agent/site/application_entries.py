"""The entries of applications that are in force at a site."""

from agent.site.site import Site
from agent.wire.documents.application import ApplicationEntry


def list_entries(site: Site) -> dict[str, ApplicationEntry]:
    """Return the active entries by name. One whose signer was removed goes on restricting its application."""
    orphaned = [entry for _, entry in site.removed_keys.orphans.of_kind(ApplicationEntry)]
    return {entry.name: entry for entry in (*site.catalog.of_kind(ApplicationEntry), *orphaned) if entry.is_active}
