"""Where a job whose recipe travels as code differs from one with code of its own."""

# ruff: noqa: ARG002 - the subclasses use the arguments

from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from pathlib import Path

from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.job_spec_code_recipes import CAUSAL_LM_CODE, DETECTOR_CODE
from agent.wire.catalog_documents import CAUSAL_LM, Job


class CodeRecipe:
    """Refuses such a job. Features replace its subclasses."""

    def make_bundle(self, spec: JobSpec, job_file: Path) -> CodeBundle:
        """Return the recipe's source, with the job's settings."""
        name = spec.code.partition(":")[2]
        raise UsageError(f"this program was built without the recipe {name!r}", mend="submit the job elsewhere")

    def needs_weights(self, spec: JobSpec) -> bool:
        """Whether the job uses the weights of its base, and not only its configuration and tokenizer."""
        return True

    def prepare_base(self, spec: JobSpec, folder: Path) -> AbstractContextManager[Path]:
        """Check the base's folder, and give the one that sites get."""
        return nullcontext(folder)

    def check_dataset(self, spec: JobSpec, code: CodeBundle, columns: Mapping[str, str], sequence: int) -> None:
        """Raise ``UsageError`` if the job cannot train on its shared dataset.

        ``code`` has its base's settings. ``columns``, with their kinds, and ``sequence``: as in ``DatasetIndex``.
        """


class CausalLmRecipe(CodeRecipe):
    """``recipe = "causal-lm"``."""


class DetectorRecipe(CodeRecipe):
    """``recipe = "detector"``."""

    def find_lost_classes(self, code: CodeBundle, replaced: ReplacedVersion) -> list[str]:
        """Warn if the served version finds classes that the job's detector lacks."""
        return []


_RECIPES: dict[str, type[CodeRecipe]] = {CAUSAL_LM_CODE: CausalLmRecipe, DETECTOR_CODE: DetectorRecipe}


def find_code_recipe(spec: JobSpec) -> CodeRecipe | None:
    """Return the recipe that the job's ``code`` stands for, if any."""
    return load_part(_RECIPES[spec.code])() if spec.code in _RECIPES else None


def with_recipe_name(job: Job, spec: JobSpec) -> Job:
    """Return the job with the name of the recipe ``causal-lm``, if it has that; a site's draft knows only its code."""
    return replace(job, recipe=CAUSAL_LM) if spec.code == CAUSAL_LM_CODE else job


def lost_classes(code: CodeBundle | None, replaced: ReplacedVersion) -> list[str]:
    """As ``find_lost_classes``, for any job; ``code`` has its base's settings."""
    if code is None or not code.is_detector:
        return []
    return load_part(DetectorRecipe)().find_lost_classes(code, replaced)
