"""Finds the residency of files that come from a job's result, and passes it on to the model or job that uses them."""

import mmap
import zipfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path

from agent.cli.bundles.source_files import list_sources
from agent.cli.models.code_bundling import is_code
from agent.cli.models.model_files import opened
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.cli.shared.residency_labels import find_common, is_part_of
from agent.cli.shared.result_folder import ABOUT, CHECKPOINT, FINE_TUNED, PARTS, job_in
from agent.drivers.model_files.residency_labels import read_graph_label, read_tensors_label
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.valid_name_patterns import JOB_ID
from agent.logic.bundles.code_bundle import CodeBundle
from agent.wire.catalog_documents import Job


@dataclass(frozen=True, slots=True)
class Label:
    """Where something may be."""

    source: str
    """For display."""
    residency: tuple[str, ...]

    def __str__(self) -> str:
        """Return it as a sentence."""
        return clean(f"{self.source} may be in {', '.join(self.residency)} only")


def find_labels(client: AdminClient, path: Path) -> list[Label]:
    """Return the labels of a model's file or folder. What cannot be read is left to the code that uses it."""
    labels = [Label(str(file), residency) for file in _list_files(path) if (residency := _read_label(file))]
    # The files of jobs from release 0.6 have no label, nor have those that a site of that release has written.
    return labels or find_job_label(client, _find_job(path.absolute()))


def find_job_label(client: AdminClient, job_id: str) -> list[Label]:
    """Return the label of a job's result, if the site knows the job and that has one."""
    job = find_body(client, Job, "job", job_id) if JOB_ID.fullmatch(job_id) else None
    return [Label(f"the result of {job_id}", job.residency)] if job is not None and job.residency else []


def list_code_labels(code: CodeBundle) -> Iterator[Label]:
    """Yield the labels of the tensors in a bundle."""
    for file in code.files:
        if file.path.endswith(".safetensors") and (residency := read_tensors_label(BytesIO(file.content))):
            yield Label(file.path, residency)


def check_within(client: AdminClient, wanted: Sequence[str], labels: Iterable[Label], option: str) -> None:
    """Raise ``Refused`` if the residency that the user has given with ``option`` is wider than a label."""
    for label in labels:
        if not is_part_of(client, wanted, label.residency):
            raise Refused(
                str(label),
                why=f"it comes from a job with that residency, and {option} allows {', '.join(wanted) or 'any place'}",
                mend=f"leave out {option}, or name a part of that",
            )


def inherit(client: AdminClient, labels: Sequence[Label], heir: str) -> tuple[str, ...]:
    """Return the residency that all labels allow, and tell the user.

    Raises:
        Refused: they have no place in common.
    """
    residency = labels[0].residency
    for label in labels[1:]:
        if not (residency := find_common(client, residency, label.residency)):
            raise Refused(
                f"no place is left for {heir}",
                why="; ".join(map(str, {label.residency: label for label in labels}.values())),
                mend="give it a residency that its files allow",
            )
    note(clean(f"atoll: {heir} gets the residency {', '.join(residency)}, because {labels[0]}"))
    return residency


def _list_files(path: Path) -> list[Path]:
    try:
        if not path.is_dir():
            return [path] if path.is_file() else []
        files = sorted(path.iterdir())
        with suppress(UsageError):  # a model's folder with scripts need not pass as code
            files = list_sources(path) if is_code(path) else files
        return [file for file in files if file.suffix in (".onnx", ".safetensors") and file.is_file()]
    except OSError:
        return []


def _read_label(path: Path) -> tuple[str, ...]:
    with suppress(OSError, ValueError, AtollError), path.open("rb") as file:
        if residency := read_tensors_label(file):
            return residency
        if zipfile.is_zipfile(file):
            with opened(path) as (graph, *_):
                graph.content.seek(0)
                return read_graph_label(graph.content.read())
        # Not closed here, because the traceback of an error may still refer to it.
        return read_graph_label(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
    return ()


def _find_job(path: Path) -> str:
    """Return the job if the path is its result's folder, or has its name and place in there."""
    if path.parent.name == FINE_TUNED:
        path = path.parent
    return job_in((path.parent if path.name in (*PARTS, CHECKPOINT, FINE_TUNED) else path) / ABOUT)
