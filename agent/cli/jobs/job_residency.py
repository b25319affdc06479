"""Finds the residency of a job, which the files of its result carry."""

from pathlib import Path

from agent.cli.jobs.start_parameters import SUFFIX
from agent.cli.models.result_labels import Label, check_within, find_job_label, find_labels, inherit, list_code_labels
from agent.cli.shared.client import AdminClient
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.federation.job_spec import JobSpec
from agent.wire.answers.datasets import DatasetDetails


def settle_residency(
    client: AdminClient,
    spec: JobSpec,
    file: Path,
    code: CodeBundle | None,
    dataset: DatasetDetails | None,
    *,
    is_given: bool,
) -> tuple[str, ...]:
    """Return the job's own residency, or else the places that all of its dataset and files allow."""
    start_file = spec.start if spec.start.endswith(SUFFIX) else ""
    labels = [label for name in (start_file, spec.base) if name for label in find_labels(client, file.parent / name)]
    labels += list_code_labels(code) if code else ()
    if is_given:
        check_within(client, spec.residency, labels, "residency")
    if spec.residency:  # the site compares it with that of the dataset, and of the job that ``start`` names
        return spec.residency
    if not (is_given or start_file):
        labels += find_job_label(client, spec.start.partition(":")[0])
    of_dataset = tuple(dataset.residency) if dataset is not None else ()
    if labels and of_dataset:
        labels.append(Label(spec.dataset, of_dataset))
    return inherit(client, labels, "the job") if labels else of_dataset
