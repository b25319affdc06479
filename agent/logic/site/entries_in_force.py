"""The entries of applications that are in force at a site."""

from agent.logic.site.site import Site
from agent.wire.documents.application import ApplicationEntry


def list_entries(site: Site) -> dict[str, ApplicationEntry]:
    """Return the active entries by name."""
    return {name: entry for name, entry in list_all_entries(site).items() if entry.is_active}


def list_all_entries(site: Site) -> dict[str, ApplicationEntry]:
    """Return the withdrawn entries too. One whose signer was removed goes on restricting its application."""
    orphaned = [entry for _, entry in site.removed_keys.orphans.of_kind(ApplicationEntry)]
    return {entry.name: entry for entry in (*site.catalog.of_kind(ApplicationEntry), *orphaned)}
