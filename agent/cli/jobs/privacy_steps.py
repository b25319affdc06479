"""The steps that ``atoll job submit`` and ``atoll job try`` take for ``statistics`` and ``[privacy]``."""

from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from agent.cli.shared.caller import Caller
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.missing_protection import ProtectionMissing
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job


class NoiseReport(Protocol):
    """What the noise costs a job."""

    def as_json(self) -> dict[str, object]:
        """For ``--json``."""

    def lines(self) -> Iterator[str]:
        """For people."""


class PrivacySteps:
    """A feature declares a subclass under ``parts``. Without one, a job file with these keys is refused before."""

    def add_statistics_of_sites(
        self, _bundle: CodeBundle, _spec: JobSpec, _job_file: Path, _caller: Caller, /
    ) -> CodeBundle:
        """Return the code with the statistics of all sites."""
        raise ProtectionMissing

    def add_statistics_of_sample(
        self, _bundle: CodeBundle, _spec: JobSpec, _job_file: Path, _sample: LocalData, /
    ) -> CodeBundle:
        """Return the code with the statistics of a trial's sample."""
        raise ProtectionMissing

    def note_job(self, spec: JobSpec, job_file: Path, job_id: str) -> None:
        """Remember which statistics a submitted job has got."""

    def list_warnings(self, _job: Job, /) -> list[str]:
        """Return what the author should know about the job's protection."""
        return []

    def report_noise(
        self, _job: Job, _rows: int, _with_noise: dict[str, float], _without_noise: dict[str, float], /
    ) -> NoiseReport:
        """Compare the last metrics of two trials, whose smallest site has so many rows."""
        raise ProtectionMissing
