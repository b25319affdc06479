"""Puts the statistics that a job asks for into its code, as the file ``statistics.json``.

They are computed once, so every site, every round and the published model have the same numbers, and operators approve
them with the code that they steer. A copy stays beside the job file, like a lock file: the next submission then has the
same digest although the data have grown, and a job that continues or evaluates a model standardizes as its training
did.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType
from typing import Any

from agent.cli.bundles.source_files import pack_sources
from agent.cli.jobs.start_parameters import SUFFIX
from agent.cli.shared.caller import Caller
from agent.cli.shared.output import abridged, utc
from agent.cli.shared.reporting import note
from agent.cli.shared.text_files import read_text
from agent.drivers.system.blocking_call import run_blocking
from agent.drivers.system.clock import wall_s
from agent.features.privacy.cli.dataset_description import NAMES_SHOWN, absent_columns, ask_statistics, notes
from agent.features.privacy.drivers.dataset_sums_process import read_sums
from agent.features.privacy.logic.answers import Statistics, TableStatistics
from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.request import parse_request
from agent.features.privacy.logic.data_statistics.sums import CELL_ROWS_MIN, Totals
from agent.features.privacy.logic.data_statistics.worker_messages import SumsFailed, SumsRequest
from agent.foundation.errors import Malformed, UsageError
from agent.logic.bundles.code_bundle import BUNDLE_BYTES_MAX, CodeBundle, SourceFile, parse_bundle
from agent.logic.federation.job_spec import JobSpec
from agent.logic.training.column_lists import ALL
from agent.logic.training.trainer_messages import LocalData
from agent.wire.answers.status import Status

FILE = "statistics.json"
JOBS_MAX = 500
"""Job ids that the kept copy lists: as many as the jobs whose results a site keeps by default."""


class _KeptStatistics(Statistics):
    """The copy beside the job file."""

    request: Mapping[str, Any] = MappingProxyType({})
    at: int
    jobs: Sequence[str] = ()
    """The last jobs that have used it."""


def with_statistics_of_sites(bundle: CodeBundle, spec: JobSpec, job_file: Path, caller: Caller) -> CodeBundle:
    """Add the statistics of all sites.

    Statistics that were kept for the same request are reused; otherwise new statistics are collected.

    Raises:
        UsageError: no site contributes, or a column that the job names is not described.
    """
    if (of_start := _with_those_of_start(bundle, spec, job_file)) is not None:
        return of_start
    path = _kept_path(spec, job_file)
    asked = _request(spec, bundle)
    key = {**asked, "cluster": Status.read(caller.client.get("/1/status")).cluster}
    if (kept := _read_kept(path)) and kept.request == key:
        _tell(f"{_extent(kept)}, as of {utc(kept.at)}; delete {path} for new ones")
        return _added(bundle, spec, job_file, kept)
    found = ask_statistics(caller, asked)
    if not found.sites:
        raise UsageError(
            "the job needs statistics",
            why="\n".join(notes(found)),
            mend="see docs/train/statistics.md, or remove statistics from the job file",
        )
    for text in notes(found):
        _tell(f"statistics: {text}")
    bundle = _added(bundle, spec, job_file, found)
    try:
        path.write_text(_json(_KeptStatistics.merge({"request": key, "at": int(wall_s())}, found)), encoding="utf-8")
        _tell(f"{_extent(found)}; {'they replace those' if kept else 'they are kept'} in {path}")
    except OSError as error:
        _tell(f"{_extent(found)}; they cannot be kept in {path}: {error.strerror}")
    return bundle


def note_job(spec: JobSpec, job_file: Path, job_id: str) -> None:
    """Record in the kept copy that this job has used it."""
    if spec.statistics and (kept := _read_kept(path := _kept_path(spec, job_file))):
        kept.jobs = [*kept.jobs, job_id][-JOBS_MAX:]
        with suppress(OSError):  # a job that starts from this one is warned
            path.write_text(_json(kept), encoding="utf-8")


def with_statistics_of_sample(bundle: CodeBundle, spec: JobSpec, job_file: Path, sample: LocalData) -> CodeBundle:
    """Add the statistics of the whole sample, for all simulated sites.

    Raises:
        UsageError: it cannot be read, or a column that the job names is not described.
    """
    if (of_start := _with_those_of_start(bundle, spec, job_file)) is not None:
        return of_start
    text = json.dumps(_request(spec, bundle))
    totals = Totals(parse_request(text))
    sums = run_blocking(read_sums(SumsRequest(sample, (ALL,), text)))
    if isinstance(sums, SumsFailed):
        raise UsageError(f"there are no statistics of {sample.path}", why=sums.reason)
    totals.add(sums)
    return _added(bundle, spec, job_file, describe(totals))


def _with_those_of_start(bundle: CodeBundle, spec: JobSpec, job_file: Path) -> CodeBundle | None:
    """Add the kept statistics to a job with ``start``, even if the job uses another data set.

    The parameters that it starts from were trained with these statistics.
    """
    if not spec.start:
        return None
    path, asked = _kept_path(spec, job_file), _request(spec, bundle)
    kept = _read_kept(path) or _KeptStatistics.merge()
    before = kept.request
    earlier = spec.start.partition(":")[0]
    is_other = not spec.start.endswith(SUFFIX) and earlier not in kept.jobs
    if is_other or any(before.get(key) != asked[key] for key in ("columns", "classes", "types")):
        _tell(
            f"WARNING: {path} does not have the statistics of start; "
            "new ones may differ from those that start was trained with"
        )
        return None
    if (label := before.get("residency")) and not (spec.residency and {*spec.residency} <= {*label}):
        raise UsageError(
            f"the statistics in {path} may be in {', '.join(label)} only",
            mend=f"write residency = {json.dumps(label)} in the job file, or delete that file for new statistics",
        )
    _tell(f"{_extent(kept)}, as of {utc(kept.at)}; a job with start keeps those in {path}")
    return _added(bundle, spec, job_file, kept)


def _request(spec: JobSpec, bundle: CodeBundle) -> dict[str, Any]:
    if any(file.path == FILE for file in bundle.files):
        raise UsageError(
            f"the code has a file {FILE}, and the job asks for statistics, which get that name",
            mend="rename the file, or remove statistics from the job file to use it as it is",
        )
    least = spec.region_sites_min if spec.regions else spec.sites_min
    return {
        **({"sites_min": least} if spec.privacy.secure_sum else {}),
        "dataset": spec.dataset,
        "columns": [*spec.statistics],
        "classes": spec.classes,
        "types": spec.types,
        "is_for_job": True,
        "residency": [*spec.residency],
    }


def _added(bundle: CodeBundle, spec: JobSpec, job_file: Path, found: TableStatistics) -> CodeBundle:
    if absent := absent_columns(found, spec.statistics):
        raise UsageError(
            f"there are no statistics of the columns {abridged(absent, NAMES_SHOWN)}",
            why="the data have no such columns, or no operator allows them",
            mend="correct statistics in the job file",
        )
    columns = found.columns
    if hidden := [name for name, column in columns.items() if "mean" in column and column.mean is None]:
        _tell(
            f"the mean and deviation of {abridged(hidden, NAMES_SHOWN)} are None in {FILE}, because they would tell of"
            f" fewer than {CELL_ROWS_MIN} rows"
        )
    content = _json(TableStatistics(rows=found.rows, columns=columns)).encode()
    files = sorted([*bundle.files, SourceFile(FILE, content)], key=lambda file: file.path)
    return parse_bundle(pack_sources(job_file.parent / spec.code, replace(bundle, files=tuple(files))))


def _kept_path(spec: JobSpec, job_file: Path) -> Path:
    return job_file.parent / f"{(job_file.parent / spec.code).resolve().stem}.{FILE}"


def _read_kept(path: Path) -> _KeptStatistics | None:
    """Read the kept statistics; None if there is no such file.

    Raises:
        UsageError: it is damaged.
    """
    if not path.exists():
        return None
    try:
        kept = _KeptStatistics.read(json.loads(read_text(path, 2 * BUNDLE_BYTES_MAX)))
        is_whole = all(isinstance(column, dict) for column in kept.columns.values())
        if is_whole and _extent(kept) and utc(kept.at):
            return kept
    except (Malformed, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError):
        pass
    raise UsageError(f"{path} does not have the statistics of a job", mend="delete it for new ones")


def _extent(found: Statistics) -> str:
    return f"the code gets the statistics of {found.rows:,} rows at {abridged(found.sites, NAMES_SHOWN)}"


def _json(found: TableStatistics) -> str:
    """Format the statistics with one line per column, so that an operator who reviews the code can skip them."""
    lines = (f"  {json.dumps(name)}: {json.dumps(column)}" for name, column in found.columns.items())
    head = json.dumps({key: part for key, part in found.items() if key != "columns"})
    return head[:-1] + ', "columns": {\n' + ",\n".join(lines) + "\n}}\n"


def _tell(text: str) -> None:
    note(f"atoll: {text}")
