"""Whether a site trains a job whose recipe a feature brings."""

from collections.abc import Mapping
from typing import Protocol

from agent.wire.catalog_documents import Job


class RecipePermission(Protocol):
    """What a site's operator allows one recipe."""

    def refusal(self, job: Job) -> str:
        """Return why the job may not use its data set; empty if it may."""


def recipe_refusal(job: Job, permissions: Mapping[str, RecipePermission]) -> str:
    """Return why the site does not run the job's optional recipe; empty if it does, or if the job has none."""
    if not (name := job.optional_recipe):
        return ""
    return permissions[name].refusal(job) if name in permissions else describe_missing_recipe(name)


def describe_missing_recipe(name: str) -> str:
    """Return what a program without the recipe's feature says."""
    return f"this program was built without the recipe {name!r}"
