"""What the reports about a job say of its privacy."""

from agent.drivers.database.store import Store
from agent.logic.federation.job_state_machine import JobMachine
from agent.wire.answers.privacy import JobProtection
from agent.wire.catalog_documents import Job


class JobPrivacy:
    """Has nothing to say. The feature ``privacy`` puts a subclass into ``AdminJobs``."""

    async def of_job(self, _machine: JobMachine, _store: Store, /) -> JobProtection | None:
        """Return the key ``privacy`` of ``atoll job show``."""
        return None

    async def warning(self, _job: Job, /) -> str:
        """Return what the author of a new job should know about the sites' budgets."""
        return ""
