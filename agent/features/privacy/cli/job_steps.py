"""What ``atoll job submit`` and ``atoll job try`` call of this feature."""

from pathlib import Path

from agent.cli.jobs.privacy_steps import PrivacySteps
from agent.cli.shared.caller import Caller
from agent.features.privacy.cli import statistics_for_code
from agent.features.privacy.cli.noise_cost import WHOLE_SITES, NoiseCost
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job


class JobSteps(PrivacySteps):
    """Statistics for a job's code, and the cost of its noise."""

    def add_statistics_of_sites(self, bundle: CodeBundle, spec: JobSpec, job_file: Path, caller: Caller) -> CodeBundle:
        """See ``PrivacySteps``."""
        return statistics_for_code.with_statistics_of_sites(bundle, spec, job_file, caller)

    def add_statistics_of_sample(
        self, bundle: CodeBundle, spec: JobSpec, job_file: Path, sample: LocalData
    ) -> CodeBundle:
        """See ``PrivacySteps``."""
        return statistics_for_code.with_statistics_of_sample(bundle, spec, job_file, sample)

    def note_job(self, spec: JobSpec, job_file: Path, job_id: str) -> None:
        """See ``PrivacySteps``."""
        statistics_for_code.note_job(spec, job_file, job_id)

    def list_warnings(self, job: Job) -> list[str]:
        """See ``PrivacySteps``."""
        return [WHOLE_SITES] if job.privacy.unit == "site" else []

    def report_noise(
        self, job: Job, rows: int, with_noise: dict[str, float], without_noise: dict[str, float]
    ) -> NoiseCost:
        """See ``PrivacySteps``."""
        return NoiseCost(job, rows, with_noise, without_noise)
