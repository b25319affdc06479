"""Gives the machines of jobs their secure sums. Every site imports this, so it imports those only for such a job."""

from agent.logic.federation.rounds.job_protections import JobProtections, SumLinks
from agent.logic.federation.rounds.sharded_averaging import RangeWorker
from agent.logic.federation.rounds.sum_interfaces import SiteSums, SumCollector, SumListener
from agent.logic.federation.state.blob_pins import BlobPins
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.job_register import Register
from agent.wire.catalog_documents import Job


class PrivacyProtections(JobProtections):
    """Secure sums and differential privacy."""

    def refusal(self, _job: Job) -> str:
        """No job is refused."""
        return ""

    def metrics_noise(self, job: Job) -> float:
        """See ``JobProtections``."""
        if not job.privacy.epsilon:
            return 0.0
        from agent.features.privacy.logic.budget.plan import metrics_noise  # noqa: PLC0415

        return metrics_noise(job)

    def make_sums(self, env: JobEnv, links: SumLinks) -> SiteSums:
        """See ``JobProtections``."""
        if not env.job.privacy.secure_sum:
            return SiteSums()
        from agent.features.privacy.logic.rounds.sum_contribution import SumContribution  # noqa: PLC0415

        return SumContribution(env, *links)

    def make_collector(
        self,
        env: JobEnv,
        register: Register,
        blob_pins: BlobPins,
        range_worker: RangeWorker,
        own: SiteSums,
        listener: SumListener,
    ) -> SumCollector:
        """See ``JobProtections``."""
        if not env.job.privacy.secure_sum:
            return SumCollector()
        from agent.features.privacy.logic.rounds.sum_collection import SumCollection  # noqa: PLC0415
        from agent.features.privacy.logic.rounds.sum_contribution import SumContribution  # noqa: PLC0415

        assert isinstance(own, SumContribution), "made for the same job"
        return SumCollection(env, register, blob_pins, range_worker, own, listener)
