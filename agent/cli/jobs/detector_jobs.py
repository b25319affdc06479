"""Where a job with ``recipe = "detector"`` differs from one with code of its own."""

# ruff: noqa: ARG002 - the subclass uses the arguments

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec


class DetectorRecipe:
    """Refuses such a job. A feature replaces it."""

    def make_bundle(self, spec: JobSpec) -> CodeBundle:
        """Return the recipe's source, with the job's classes and settings."""
        raise UsageError("this program was built without the recipe 'detector'", mend="submit the job elsewhere")

    def prepare_base(self, spec: JobSpec, folder: Path) -> AbstractContextManager[Path]:
        """Give a folder of the detector that has all the job's classes."""
        return nullcontext(folder)

    def find_lost_classes(self, code: CodeBundle, replaced: ReplacedVersion) -> list[str]:
        """Warn if the served version finds classes that the job's detector lacks."""
        return []


def lost_classes(code: CodeBundle | None, replaced: ReplacedVersion) -> list[str]:
    """As ``find_lost_classes``, for any job; ``code`` has its base's settings."""
    if code is None or not code.is_detector:
        return []
    return load_part(DetectorRecipe)().find_lost_classes(code, replaced)
