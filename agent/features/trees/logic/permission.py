"""Whether a site sends the histograms of a job with trees: ``trees`` in ``[datasets.NAME]``."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from agent.logic.bundles.column_kinds import column_name, listed_columns
from agent.logic.training.column_lists import ALL
from agent.wire.catalog_documents import Job

SUBTRACTED = "all cycles begin with the same forest, so the difference of two sums would show one site's rows"


@dataclass(frozen=True, slots=True)
class TreesPermission:
    """The ``RecipePermission`` of the recipe."""

    columns: Mapping[str, tuple[str, ...]]
    """Those that it may use, by data set."""

    def refusal(self, job: Job) -> str:
        """See ``RecipePermission``."""
        return trees_refusal(job, self.columns.get(job.dataset, ()))


def trees_refusal(job: Job, allowed: Collection[str]) -> str:
    """Return why a job with trees may not use the data set; empty if it may, or if it has no trees.

    ``allowed`` holds the columns that the operator allows.

    No code is approved for such a job, and its histograms tell more than statistics do, so a table is closed to it by
    default.
    """
    if (trees := job.trees) is None:
        return ""
    if job.privacy.epsilon:  # no job file can say so, but a floor must not rely on that
        return "no noise is added to the histograms of trees, so the job cannot keep its epsilon"
    if job.repeat and job.privacy.secure_sum:  # nor this
        return SUBTRACTED
    names = set(map(column_name, allowed))
    used = (trees.target, *trees.features, *filter(None, [trees.time_column]))
    closed = [name for name in used if column_name(name) not in names]
    if ALL in names or not closed:
        return ""
    if not names:
        return f'its operator can allow the recipe with trees = ["*"] in [datasets.{job.dataset}]'
    return f"trees in [datasets.{job.dataset}] does not allow the {listed_columns(closed)}"
