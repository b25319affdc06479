"""The check of a server in ``[upstreams]``."""

from agent.cli.doctor.findings import Finding, problem
from agent.config.sections.serving import UpstreamSection


class UpstreamCheck:
    """Says that this program cannot use the server. A feature replaces it."""

    def check(self, name: str, part: UpstreamSection) -> Finding:
        """Return the finding about one table of ``[upstreams]``."""
        return problem(
            f"this program lacks the feature that passes requests on to {part.url}", f"remove [upstreams.{name}]"
        )
