"""Gets the parameters that a job starts from, ``start`` in the job file: an earlier job's result, or a file.

Sites get a copy whose label names the job's residency, and take no other file. So a job can start only from parameters
that its author may download, and never from the digest of a blob that has to stay elsewhere.
"""

import json
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from agent.cli.jobs.local_trainer import why_no_trainer
from agent.cli.jobs.status import read_last_rounds
from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.cli.shared.result_folder import ABOUT, CHECKPOINT, PARTS, job_in
from agent.cli.shared.text_files import unreadable
from agent.drivers.system.blocking_call import run_blocking
from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.errors import AtollError, Malformed, UsageError
from agent.foundation.ids import ID_BYTES, Digest, JobId
from agent.foundation.valid_name_patterns import JOB_ID
from agent.logic.bundles.cell_values import OTHERS, ClassNumbers
from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import column_name, listed_columns
from agent.logic.federation.job_spec import JobSpec
from agent.logic.federation.job_spec_code_recipes import DETECTOR_CODE
from agent.logic.training.code_report_filter import START_DIFFERS
from agent.logic.training.parameter_header import ALIGNMENT, LABEL, LENGTH_BYTES
from agent.logic.training.safetensors_header import (
    FILE_BYTES_MAX,
    FORMER_NUMBERS,
    GUARD_TENSOR,
    HEAD_BYTES_MAX,
    parse_tensor_file,
    start_label,
)
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.answers.code import BundleContent
from agent.wire.answers.jobs import ROUND_HEADER

ClassLists = Mapping[str, Sequence[str]]
"""The classes of each column, in the order of their numbers."""

SUFFIX = ".safetensors"
PERSONAL = "has trained tensors that stayed at its sites; this job begins them anew"
UNKNOWN_ORDER = (
    "the file of start does not tell the order of its classes, so list them as they were in its training;"
    " to change the order, name its job, or the file in the directory of atoll job result"
)
MOVED = (
    "in another order. The first aggregator moves their weights; its `atoll job logs` says if this model has to learn"
    " them again instead (docs/train/experiments.md)"
)


@dataclass(slots=True)
class Start:
    """A job's first parameters."""

    path: Path
    """A temporary file."""
    job: str
    """The job whose result they are; empty if that is not known."""
    source: Path
    metadata: dict[str, str]
    is_result: bool
    """It is that job's own file, and not just one in the folder of its result."""

    @property
    def moves_classes(self) -> bool:
        """Whether that job had classes in another order. The file then has a ``GUARD_TENSOR``."""
        return FORMER_NUMBERS in self.metadata

    def replace_tensors(self, source: Path) -> None:
        """Write the file again, with the tensors of ``source``."""
        self.source = source
        _copy_with_label(source, self.path, self.metadata, has_guard=self.moves_classes)

    def remove_guard(self) -> None:
        """Write the file again, so that an older site can begin the job too."""
        _copy_with_label(self.source, self.path, self.metadata, has_guard=False)

    def upload(self, client: AdminClient, residency: tuple[str, ...]) -> str:
        """Store the file at the site, and return its digest."""
        with self.path.open("rb") as file:
            return client.upload("/1/blobs", file, self.path.stat().st_size, residency).digest


@contextmanager
def prepared_start(spec: JobSpec, job_file: Path, client: Callable[[], AdminClient]) -> Iterator[Start | None]:
    """Yield what ``start`` names; None if the job has none. ``client`` is called only for a job's result.

    Raises:
        AtollError: there is no such file or result, it may not be at this site, or it is damaged.
    """
    if not spec.start:
        yield None
        return
    with tempfile.TemporaryDirectory(prefix="atoll-start-") as scratch:
        if spec.start.endswith(SUFFIX):
            source = job_file.parent / spec.start
            job = job_in(source.with_name(ABOUT))
            is_result = bool(job) and source.name in (*PARTS, CHECKPOINT)
        else:
            source = Path(scratch, "result")
            job = _download(client, spec, source)
            is_result = True
        metadata = {LABEL: start_label(spec.residency)}
        moved = _find_moved_classes(client, job if is_result else "", spec)
        if moved:
            metadata[FORMER_NUMBERS] = json.dumps(moved, separators=(",", ":"))
            note(clean(f"atoll: {job} had the classes of {listed_columns([*moved])} {MOVED}"))
        copy = Path(scratch, f"start{SUFFIX}")
        _copy_with_label(source, copy, metadata, has_guard=bool(moved))
        yield Start(copy, job, source, metadata, is_result)


def _download(connect: Callable[[], AdminClient], spec: JobSpec, path: Path) -> str:
    """Write a job's parameters to ``path``; return the job's id."""
    job, _, part = spec.start.partition(":")
    if not JOB_ID.fullmatch(job) or part not in ("", "best", "final", "checkpoint"):
        raise UsageError(
            f"start is {spec.start!r:.100}",
            mend=f"write the id of a job, ID:best, ID:final, ID:checkpoint, or the path of a {SUFFIX} file",
        )
    client = connect().for_job(job)
    shown = read_last_rounds(client, job)
    part = part or ("best" if shown.patience and shown.best else "final")
    headers: dict[str, str] = {}
    with path.open("wb") as file:
        file.writelines(client.download(f"/1/jobs/{job}/result/{part}", headers))
    if ROUND_HEADER in headers:
        note(clean(f"atoll: the job starts from round {headers[ROUND_HEADER]} of {job}"))
    if shown.final and shown.final.is_personal:
        note(f"atoll: {job} {PERSONAL}")
    return job


def _find_moved_classes(connect: Callable[[], AdminClient], job: str, spec: JobSpec) -> dict[str, list[int]]:
    """Return ``former_numbers`` for a job that starts from the result of ``job``; empty: of an unknown one."""
    if not spec.classes or spec.code in ("", DETECTOR_CODE):  # a detector matches classes by name
        return {}
    if not job:
        note(f"atoll: {UNKNOWN_ORDER}")
        return {}
    try:
        client = connect()
        code = read_last_rounds(client, job).code
        earlier = BundleContent.read(client.get(f"/1/code/{code}")).classes if code else {}
    except AtollError as error:  # a result can outlive its code, and a trial needs no site
        note(clean(f"atoll: the classes of {job} cannot be compared, so keep their order: {error}"))
        return {}
    for warning in describe_unpaired(earlier, spec.classes):
        note(clean(f"atoll: {warning}"))
    return former_numbers(earlier, spec.classes)


def former_numbers(earlier: ClassLists, classes: ClassLists) -> dict[str, list[int]]:
    """Return the number that each class had, for the columns in which one has moved.

    Each list is a permutation: new and renamed classes get the numbers that are left, in their order.
    """
    moved = {}
    for column, before in _pair_columns(earlier, classes).items():
        names = classes[column]
        if not _has_moved(before, names):
            continue
        known = _match_classes(before, names)
        numbers = range(max(len(before), len(names)))
        left = iter(sorted({*numbers} - {*known.values()}))
        moved[column_name(column)] = [known[number] if number in known else next(left) for number in numbers]
    return moved


def describe_unpaired(earlier: ClassLists, classes: ClassLists) -> Iterator[str]:
    """Warn of each new column that may stand for an earlier one with another order."""
    paired = _pair_columns(earlier, classes)
    for column, names in classes.items():
        similar = [former for former, before in earlier.items() if _has_moved(before, names)]
        if similar and column not in paired:
            yield (
                f"the job of start had no column {column!r}, but had classes of it in another order in"
                f" {listed_columns(similar)}. No weights move: if {column!r} replaces such a column, list its classes"
                " in the earlier order, or the model confuses them"
            )


def _pair_columns(earlier: ClassLists, classes: ClassLists) -> dict[str, Sequence[str]]:
    """Return the earlier classes of each column that has kept its name, or is clearly a renamed one."""
    dropped = {column_name(column): names for column, names in earlier.items()}
    paired = {}
    for column in classes:
        if column_name(column) in dropped:
            paired[column] = dropped.pop(column_name(column))
    added = {column: names for column, names in classes.items() if column not in paired}
    for column, names in added.items():
        candidates = [before for before in dropped.values() if _has_all(before, names)]
        if len(candidates) != 1:
            continue
        successors = [other for other in added.values() if _has_all(candidates[0], other)]
        if len(successors) == 1:
            paired[column] = candidates[0]
    return paired


def _has_all(before: Sequence[str], names: Sequence[str]) -> bool:
    return len(_match_classes(before, names)) == len(before)


def _has_moved(before: Sequence[str], names: Sequence[str]) -> bool:
    return any(number != former for number, former in _match_classes(before, names).items())


def _match_classes(before: Sequence[str], names: Sequence[str]) -> dict[int, int]:
    """Return the former number of each class that both lists have, by its new number."""
    numbers = ClassNumbers(before)
    by_former: dict[int, int] = {}
    for number, name in enumerate(names):
        former = numbers.number(name)
        if former < 0 or (numbers.is_for_others(former) and name != OTHERS):
            continue
        if former not in by_former or name == before[former]:  # of two spellings, the same one counts
            by_former[former] = number
    return {number: former for former, number in by_former.items()}


def _copy_with_label(source: Path, copy: Path, metadata: dict[str, str], *, has_guard: bool) -> None:
    try:
        size = source.stat().st_size
        if size > FILE_BYTES_MAX:
            raise UsageError(f"{source} is too large", why=f"the limit is {FILE_BYTES_MAX >> 30} GiB")
        with source.open("rb") as file, copy.open("wb") as out:
            head = file.read(HEAD_BYTES_MAX)
            parse_tensor_file(head).check_size(size)
            end = LENGTH_BYTES + int.from_bytes(head[:LENGTH_BYTES], "little")
            header = json.loads(head[LENGTH_BYTES:end])
            header["__metadata__"] = metadata
            if has_guard:
                header[GUARD_TENSOR] = {"dtype": "U8", "shape": [1], "data_offsets": [size - end, size - end + 1]}
            text = json.dumps(header, separators=(",", ":")).encode()
            text += b" " * (-len(text) % ALIGNMENT)
            out.write(len(text).to_bytes(LENGTH_BYTES, "little") + text)
            file.seek(end)
            shutil.copyfileobj(file, out)
            if has_guard:
                out.write(bytes(1))
    except OSError as error:
        raise unreadable(source, error) from None
    except Malformed as error:
        raise UsageError(
            f"a job cannot start from {source}",
            why=str(error),
            mend="name a file of atoll job result, or save a state dict with safetensors.torch.save_file",
        ) from None


def check_start_fits(spec: JobSpec, start: Start, bundle: CodeBundle | None, base: Path | None) -> None:
    """Build the model once with these parameters, if that is possible here and without data; else the sites find out.

    Raises:
        UsageError: they do not fit the model.
    """
    if bundle is not None and not why_no_trainer(("torch", *spec.needs)):
        code = start.path.with_name("code")
        code.write_bytes(bundle.packed())
        run_blocking(_build(spec, JobFiles(code, base), start.path, code.with_name("jobs")))


async def _build(spec: JobSpec, files: JobFiles, start: Path, folder: Path) -> None:
    trainers = Trainers(jobs_dir=folder)
    try:
        job = spec.with_code(Digest(bytes(ID_BYTES))).job(identifier=JobId("site-1"), committee=())
        await trainers.initialise(job, code=files, start=start)
    except AttemptFailed as error:
        if error.summary == START_DIFFERS:
            raise UsageError(error.what, why=error.why, mend=error.mend) from None
    finally:
        await trainers.close()
