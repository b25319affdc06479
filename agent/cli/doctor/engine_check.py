"""The check of an engine in ``[engines]``."""

from agent.cli.doctor.findings import Finding, problem
from agent.config.settings import SiteSettings


class EngineCheck:
    """Says that this program cannot start the engine. A feature replaces it."""

    def check(self, name: str, settings: SiteSettings) -> Finding:
        """Return the finding about one table of ``[engines]``."""
        program = settings.engines[name].program
        return problem(f"this program lacks the feature that starts {program}", f"remove [engines.{name}]")
