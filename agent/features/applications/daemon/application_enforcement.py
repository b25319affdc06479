"""Reports what keeps the entries of applications from doing what they say."""

from collections.abc import Iterator

from agent.daemon.core.findings import Audience, Finding
from agent.daemon.models.entry_health import EntryHealth
from agent.daemon.models.token_sites import list_older_sites
from agent.drivers.system.clock import wall_s
from agent.features.applications.daemon.token_expiry import check_expiry
from agent.logic.serving.cluster_wide_application_tokens import list_unenforced
from agent.logic.site.entries_in_force import list_all_entries, list_entries
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Scope

NAMES_SHOWN_MAX = 8


class EnforcementHealth(EntryHealth):
    """This site enforces all terms, but older ones may not."""

    def check(self) -> Iterator[Finding]:
        """Also warn before an application loses its last token."""
        yield from check_enforcement(self._site)
        yield from check_expiry(self._tokens.tokens(), list_entries(self._site), wall_s())


def check_enforcement(site: Site) -> list[Finding]:
    """Report what older sites ignore; one may have joined, or gone back, after an entry was applied."""
    entries = list_all_entries(site)
    older = list_older_sites(site) if entries else []
    if not older:
        return []
    sites = _abridge(older)
    if names := list_unenforced(entries.values(), site.catalog.of_kind(Scope), wall_s()):
        evidence = (
            f"older sites accept the tokens of {_abridge(names)} without the restrictions of their entries: {sites}"
        )
        remedy = "upgrade these sites, or replace the tokens that were made before the entries (atoll app token list)"
        return [Finding("application-entries", "problem", evidence, remedy, scope="cluster")]
    evidence = f"older sites keep neither the queues nor the prompt caches of applications apart: {sites}"
    return [Finding("application-entries", "advice", evidence, "upgrade these sites", readers=Audience.DOCTOR)]


def _abridge(names: list[str]) -> str:
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        return f"{shown} and {len(names) - NAMES_SHOWN_MAX} more"
    return shown
