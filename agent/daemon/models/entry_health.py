"""The health checks of the entries of applications."""

from collections.abc import Iterator

from agent.daemon.core.findings import Finding
from agent.daemon.models.application_tokens import AdminApplications
from agent.logic.site.entries_in_force import list_entries
from agent.logic.site.site import Site


class EntryHealth:
    """Names the applications that ``LimitStage`` refuses. The feature that replaces that replaces this too."""

    def __init__(self, site: Site, tokens: AdminApplications) -> None:
        self._site = site
        self._tokens = tokens

    def check(self) -> Iterator[Finding]:
        """Yield what the doctor and the alerts say."""
        if limited := sorted(name for name, entry in list_entries(self._site).items() if entry.has_limits):
            evidence = f"this site cannot enforce limits, so it refuses the requests of {len(limited)} applications"
            remedy = "install a program with the feature for limits, or send these applications to other sites"
            yield Finding("application-entries", "problem", f"{evidence}, such as {limited[0]}", remedy)
