"""``atoll job result``: writes a job's rounds as tables and charts, its parameters and its ONNX model."""

import argparse
import errno
import json
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path

from agent.cli.jobs.experiment_tracking import log_to_mlflow, steps_of
from agent.cli.jobs.fine_tuned_folder import NO_ROOM_TO_MERGE, has_only_adapter, unpack_folder
from agent.cli.jobs.metrics_formatting import MEAN, means_in, metrics_of, names_in, note_on, number
from agent.cli.jobs.status import read_job
from agent.cli.jobs.tensorboard_events import event_file
from agent.cli.jobs.training_formatting import figure_names, named_figures
from agent.cli.jobs.withheld_metrics import check_not_withheld
from agent.cli.shared.caller import Caller, command_caller
from agent.cli.shared.catalog_document_submission import find_body
from agent.cli.shared.client import AdminClient, Json
from agent.cli.shared.csv_tables import csv_text
from agent.cli.shared.output import clean, print_json, size
from agent.cli.shared.reporting import current_reporter, reporting_to, show_activity
from agent.cli.shared.result_folder import ABOUT, CHECKPOINT, FINE_TUNED, PARTS, job_in, read_about
from agent.cli.shared.svg_line_chart import Chart, svg
from agent.drivers.system.state_files import BY_UMASK, open_replacement
from agent.foundation.errors import AtollError, Busy, NotFound, StoreFault, Unreachable, UsageError
from agent.wire.answers.jobs import PARAMETERS_HEADER, ROUND_HEADER, JobDetails, RoundRow, SavedCheckpoint
from agent.wire.catalog_documents import CAUSAL_LM, Job

EVENTS = "events.out.tfevents.0.atoll"
DRAWN_MAX = 1e100
"""A site may report any number; the chart's axes are computed from their differences."""
CHECKPOINT_FOLDER = "checkpoint"
OPEN = ("waiting", "running", "paused")
PERSONAL = (
    "each site has tensors of its own, which share leaves out, so no single model reaches the job's metrics;"
    " final.safetensors has the shared ones"
)


@dataclass(slots=True)
class WrittenFiles:
    """Files that were written, and parts that are missing."""

    folder: Path
    files: list[Path] = field(default_factory=list)
    missing: dict[str, AtollError] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    """Files that such a job does not have, and why; that is no error."""
    runs: dict[str, str] = field(default_factory=dict)
    """Where TensorBoard and MLflow find the job."""


@dataclass(frozen=True, slots=True)
class ResultOptions:
    """Whose result to write, and where; ``commands.txt`` explains the fields."""

    job: str
    out: Path | None = None
    tensorboard: Path | None = None
    mlflow: str | None = None
    """Unlike the others, this changes the process: MLflow is configured through the environment."""
    accepts_checkpoint: bool = False
    """Otherwise it is an error if the job is not over, because programs repeat the command until it succeeds."""


@dataclass(frozen=True, slots=True)
class JobResult:
    """A job's result on this machine."""

    status: JobDetails
    """The job as ``atoll job show --json`` prints it."""
    written: WrittenFiles
    checkpoint: SavedCheckpoint | None = None
    """Set if the job is not over."""

    def as_json(self) -> Json:
        """Return what ``--json`` prints."""
        status, written = self.status, self.written
        return {
            "id": status.id,
            "state": status.state,
            "folder": str(written.folder.absolute()),
            "files": [path.relative_to(written.folder).as_posix() for path in written.files],
            "missing": {name: str(error) for name, error in written.missing.items()},
            "left_out": written.left_out,
            **written.runs,
            "final": status.final,
            "best": status.best,
            "checks": [*status.checks],
            "mean_over_sites": means_in(status),
            "checkpoint": self.checkpoint,
        }


def result(args: argparse.Namespace) -> int:
    """Write the files and name them; 1 if a part of the result could not be had."""
    found = write_result(read_result_options(args), command_caller(args))
    if args.json:
        print_json(found.as_json())
    else:
        if found.checkpoint:
            print(f"{clean(found.status.id)} is {clean(found.status.state)}; this is round {found.checkpoint.round}")
            if (folder_round := found.checkpoint.folder_round) not in (None, found.checkpoint.round):
                print(f"{FINE_TUNED} is of round {folder_round}")
        _print_written(found.written)
    return 1 if found.written.missing else 0


def read_result_options(args: argparse.Namespace) -> ResultOptions:
    """Return the options of a parsed ``atoll job result``."""
    return ResultOptions(args.job, args.out, args.tensorboard, args.mlflow, args.checkpoint)


def write_result(options: ResultOptions, caller: Caller) -> JobResult:
    """Write a job's result into a folder. A part that cannot be had is no error, but is listed as missing."""
    with reporting_to(caller.reporter):
        return _write_result(caller.client.for_job(options.job), options)


def _write_result(client: AdminClient, options: ResultOptions) -> JobResult:
    answer = read_job(client, options.job)
    answer.pop("rows_here", None)  # it has no noise, and the folder is made to be passed on
    repeat = answer.repeat
    if answer.state == "paused" and repeat and repeat.completed_cycle:
        if repeat.completed_cycle < repeat.cycle:
            answer.best = None  # it belongs to the open cycle
    elif answer.state in OPEN:
        if not options.accepts_checkpoint:
            raise _not_over(client, answer, options)
        found = _write_checkpoint(client, answer, options)
        _track(client, found.written, answer, options, is_over=False)
        return found
    if not answer.round:
        raise NotFound(
            f"{options.job} has no result: it has {clean(answer.state)} before its first round",
            why=clean(answer.reason) if answer.reason else "",
        )
    check_not_withheld(client, answer)
    done = WrittenFiles(options.out or Path(options.job))
    tables = dict(_tables(answer))
    _prepare_folder(done.folder, answer.id, {*tables, *PARTS, FINE_TUNED})
    for name, text in tables.items():
        _write(done, name, [text.encode()])
    for name, part in () if answer.evaluate_only else PARTS.items():
        if part != "model" or not answer.publish_as:
            _fetch(client, done, name, part, answer)
    if answer.has_base and not answer.evaluate_only:
        _fetch_folder(client, done, answer)
    _track(client, done, answer, options)
    return JobResult(answer, done)


def _not_over(client: AdminClient, answer: JobDetails, options: ResultOptions) -> UsageError:
    """Write the checkpoint if there is one, and return the error that says so."""
    reasons = [clean(answer.reason)] if answer.reason else []
    mend = f"atoll job watch {options.job} follows it to its end"
    if answer.round:
        try:
            found = _write_checkpoint(client, answer, options)
        except AtollError as error:
            reasons.append(f"its checkpoint was not written: {error}")
        else:
            assert found.checkpoint is not None, "it was written"
            reasons.append(f"the checkpoint of round {found.checkpoint.round} is in {found.written.folder}")
            reasons += [f"it has no {name}: {error}" for name, error in found.written.missing.items()]
            mend += "; with --checkpoint, this is no error"
    done = f"{answer.round} of {answer.rounds} rounds"
    if answer.epochs:
        done = f"{answer.epochs_done or 0:.2f} of {answer.epochs} epochs"
    what = f"{options.job} is not over: {clean(answer.state)}, {done} are done"
    return UsageError(what, why="; ".join(reasons), mend=mend)


def _write_checkpoint(client: AdminClient, answer: JobDetails, options: ResultOptions) -> JobResult:
    """Write the latest parameters of a job that is not over, and its tables so far."""
    check_not_withheld(client, answer)
    done = WrittenFiles((options.out or Path(options.job)) / CHECKPOINT_FOLDER)
    about = read_about(done.folder / ABOUT)
    saved = SavedCheckpoint.read(about.get("checkpoint") or {})
    latest = {"round": answer.round, "parameters": (answer.value or {}).get("parameters")}
    is_own = about.get("id") == answer.id
    folder_round = saved.folder_round if is_own and (done.folder / FINE_TUNED).is_dir() else None
    if is_own and latest.items() <= saved.items() and (done.folder / CHECKPOINT).is_file():
        done.files.append(done.folder / CHECKPOINT)  # a program that polls downloads each round only once
    else:
        saved = _download_checkpoint(client, done, answer)
    if answer.code_recipe == CAUSAL_LM:
        saved.folder_round = _fetch_checkpoint_folder(client, done, answer, folder_round)
    for name, text in _tables(JobDetails.merge(answer, {"checkpoint": saved})):
        _write(done, name, [text.encode()])
    return JobResult(answer, done, saved)


def _download_checkpoint(client: AdminClient, done: WrittenFiles, answer: JobDetails) -> SavedCheckpoint:
    headers: dict[str, str] = {}
    pieces = client.download(f"/1/jobs/{answer.id}/result/checkpoint", headers)
    first = next(pieces, b"")  # a refusal leaves no folder behind
    tables = dict(_tables(answer))
    _prepare_folder(done.folder, answer.id, {*tables, CHECKPOINT, *([FINE_TUNED] if answer.code_recipe else [])})
    if not (done.folder / ABOUT).exists():  # it marks the folder as this job's, also if the command is interrupted
        _write(WrittenFiles(done.folder), ABOUT, [tables[ABOUT].encode()])
    _write(done, CHECKPOINT, chain([first], pieces))
    return SavedCheckpoint(round=int(headers[ROUND_HEADER]), parameters=headers[PARAMETERS_HEADER])


def _fetch_checkpoint_folder(
    client: AdminClient, done: WrittenFiles, answer: JobDetails, present: int | None
) -> int | None:
    """Bring the folder for transformers up to date, and return its round. ``present``: that of the one on disk."""
    if present == answer.round:
        _list_folder(done)
        return present
    show_activity("merging the model ...")
    headers: dict[str, str] = {}
    try:
        _unpack(done, client.download(f"/1/jobs/{answer.id}/result/checkpoint-folder", headers))
    except _Unwritable:
        raise
    except AtollError as error:
        done.missing[f"newer {FINE_TUNED}" if present else FINE_TUNED] = error
        return present
    return int(headers[ROUND_HEADER])


def _track(
    client: AdminClient, done: WrittenFiles, answer: JobDetails, options: ResultOptions, *, is_over: bool = True
) -> None:
    """Hand the metrics to the tools that the command names."""
    if options.tensorboard is not None:
        run = WrittenFiles(options.tensorboard / options.job)
        _prepare_folder(run.folder, answer.id, set())
        _write(run, EVENTS, event_file(steps_of(answer)))
        if run.files:
            done.runs["tensorboard"] = str(run.folder.absolute())
        else:
            done.left_out["TensorBoard run"] = "the job has no metrics"
    if options.mlflow:
        try:
            job = find_body(client, Job, "job", answer.id)
            done.runs["mlflow"] = log_to_mlflow(options.mlflow, answer, job, is_over=is_over)
        except UsageError as error:
            done.missing["MLflow run"] = error


def _prepare_folder(folder: Path, job: str, names: set[str]) -> None:
    """Create the folder, or check that the files with these names may be written there.

    Raises:
        UsageError: it is no folder, holds the result of another job, or cannot be written.
    """
    try:
        folder.mkdir(parents=True, exist_ok=True)
        present = {path.name for path in folder.iterdir()}
    except (FileExistsError, NotADirectoryError):
        raise UsageError(
            f"cannot write to {folder}", why="it or one of its parents is a file", mend="name a directory"
        ) from None
    except OSError as error:
        raise _unwritable(folder, error) from None
    if ABOUT in present and job_in(folder / ABOUT) == job:
        return
    if taken := sorted(present & names):
        raise UsageError(
            f"{folder} holds {taken[0]} already",
            why="that file does not belong to this job",
            mend="name another directory",
        )


# --- tables and charts -----------------------------------------------------------------------------
def _tables(answer: JobDetails) -> Iterator[tuple[str, str]]:
    """Names and contents of the text files; ``ABOUT`` comes first."""
    rows = answer.rounds_done
    names = names_in(rows)
    others = [name for name in names if name not in ("accuracy", "loss")]
    yield ABOUT, json.dumps(answer, indent=2, ensure_ascii=False) + "\n"
    notes = [note] if (note := note_on(means_in(answer))) else []
    columns = _distinct([*others, *["note"] * len(notes)], _ROUND)
    yield ("metrics.csv", _csv((*_ROUND, *columns), ((*_round(row, others), *notes) for row in rows)))
    yield from _training_tables(rows)
    sites = [_site(row.round, update, others) for row in rows for update in row.counted]
    sites += [  # no round starts from the last parameters; they have the number of the one that would
        _site(answer.round + 1, {**site.metrics, "name": site.name}, others)
        for site in answer.final_sites
        if not answer.evaluate_only  # its round has the same numbers
    ]
    yield "sites.csv", _csv((*_SITE, *(f"{name}_before" for name in others)), sites)
    for name, file in zip(names, _distinct(map(_file_name, names)), strict=True):
        yield f"{file}.svg", _chart(answer, name)


_ROUND = ("round", "accuracy", "loss", "updates", "samples", "epoch", "aggregator", "committed_at", "parameters")
_SITE = ("round", "site", "samples", "train_s", "accuracy_before", "loss_before")


def _training_tables(rows: Sequence[RoundRow]) -> Iterator[tuple[str, str]]:
    """The figures of the training, by round and by site; a table without any has no text."""
    names = figure_names([row.training for row in rows])
    cells = ((row.round, *map(named_figures(row.training).get, names)) for row in rows)
    yield "pace.csv", _csv(("round", *names), cells) if names else ""
    sites = [(row.round, site) for row in rows if row.training for site in row.training.sites]
    names = figure_names([site for _, site in sites])
    of_sites = ((round_, site.name, *map(named_figures(site).get, names)) for round_, site in sites)
    yield "pace_by_site.csv", _csv(("round", "site", *names), of_sites) if names else ""


def _csv(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """No text if a metric's name looks like a formula, which must not keep anybody from the job's model."""
    try:
        return csv_text(header, rows, mend=f"that table is left out, and {ABOUT} has its figures")
    except UsageError as error:
        current_reporter().note(f"atoll: WARNING: {clean(error)}")
        return ""


def _file_name(metric: str) -> str:
    """A file name for a metric, whose own name may have any characters."""
    return "".join(c if c.isalnum() or c in "-_@" else "_" for c in metric)


def _distinct(names: Iterable[str], taken: Iterable[str] = ()) -> list[str]:
    """The names, with a number after each that is taken."""
    found = list(taken)
    first = len(found)
    for name in names:
        tries = (name, *(f"{name}_{number}" for number in range(2, len(found) + 3)))
        found.append(next(attempt for attempt in tries if attempt not in found))
    return found[first:]


def _round(row: RoundRow, others: list[str]) -> tuple[object, ...]:
    at, metrics = row.committed_at, metrics_of(row)
    return (
        row.round,
        row.accuracy,
        row.loss,
        len(row.counted),
        sum(update.samples for update in row.counted),
        row.epoch,
        row.aggregator,
        None if at is None else datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds"),
        row.parameters,
        *(metrics.get(name) for name in others),
    )


def _site(round_: int, figures: Mapping[str, object], others: list[str]) -> tuple[object, ...]:
    return (round_, *map(figures.get, ("name", "samples", "train_s", "accuracy", "loss", *others)))


def _chart(answer: JobDetails, name: str) -> str:
    """The chart of one metric by round; empty if no round has a number that can be drawn."""
    rows = ((float(row.round), metrics_of(row).get(name)) for row in answer.rounds_done)
    known = [(at, value) for at, value in rows if value is not None and abs(value) < DRAWN_MAX]
    if not known:
        return ""
    best, final = answer.best, answer.final
    marks = [(at, value, f"best: {number(value)}") for at, value in known if best and at == best.round]
    chance = final.chance if final and name == "accuracy" else None
    level = None if chance is None else (float(chance), "guessing")
    label = f"{name} on samples held out" + f", {MEAN}" * (name in means_in(answer))
    return svg(Chart(f"{answer.id}: {name}", "round", label, known, marks, level))


# --- files -----------------------------------------------------------------------------------------
def _fetch(client: AdminClient, done: WrittenFiles, name: str, part: str, answer: JobDetails) -> None:
    """Download one part of the result, or note why it is missing."""
    if part == "best" and answer.best is None:
        return  # no round was evaluated
    is_personal = answer.final and answer.final.is_personal
    if part == "model" and is_personal and answer.state == "finished":  # else it has ``publish``
        done.left_out[name] = PERSONAL
        return
    if part == "model" and not answer.published:
        show_activity("exporting the model to ONNX ...")
    try:
        _write(done, name, client.download(f"/1/jobs/{answer.id}/result/{part}"))
    except _Unwritable:
        raise
    except AtollError as error:
        if part == "model" and _has_no_exporter(client, answer.id, error):
            done.left_out[name] = str(error)
        else:
            done.missing[name] = error


def _has_no_exporter(client: AdminClient, job: str, error: AtollError) -> bool:
    """Without ``publish``, only a site that can run the job exports it, and a login cannot go to such a site."""
    if not client.is_login or isinstance(error, Unreachable | Busy | StoreFault):
        return False
    submitted = find_body(client, Job, "job", job)
    return submitted is not None and not submitted.publish


def _fetch_folder(client: AdminClient, done: WrittenFiles, answer: JobDetails) -> None:
    """Download the folder for transformers, if the job has one; it accompanies or replaces ``model.onnx``."""
    is_only_model = bool(answer.publish_as)
    if is_only_model and answer.final and answer.final.is_personal and answer.state == "finished":
        done.left_out[FINE_TUNED] = PERSONAL
        return
    if is_only_model:
        show_activity("merging the model ...")
    try:
        _unpack(done, client.download(f"/1/jobs/{answer.id}/result/folder"))
    except _Unwritable:
        raise
    except AtollError as error:
        if is_only_model:
            done.missing[FINE_TUNED] = error
        elif not isinstance(error, NotFound):
            done.left_out[FINE_TUNED] = str(error)


def _unpack(done: WrittenFiles, pieces: Iterable[bytes]) -> None:
    """Replace the folder for transformers with the content of a tar file; raises as ``_write``."""
    archive, target = done.folder / f".{FINE_TUNED}.tar", done.folder / FINE_TUNED
    try:
        _write(WrittenFiles(done.folder), archive.name, pieces)
        unpack_folder(archive, target)
        _list_folder(done)
    except OSError as error:
        raise _unwritable(target, error) from None
    finally:
        archive.unlink(missing_ok=True)


def _list_folder(done: WrittenFiles) -> None:
    target = done.folder / FINE_TUNED
    done.files += sorted(path for path in target.rglob("*") if path.is_file())
    if has_only_adapter(target):
        done.left_out["merged model"] = NO_ROOM_TO_MERGE


def _write(done: WrittenFiles, name: str, pieces: Iterable[bytes]) -> None:
    """Write a file completely or not at all; no file if there are no bytes.

    Raises:
        UsageError: the disk is full, or refuses it.
        AtollError: of ``pieces``.
    """
    path = done.folder / name
    filled = filter(None, pieces)
    try:
        first = next(filled, None)
        if first is None:
            return
        # The user's folder may be on a file system that cannot sync, and the command can be repeated.
        with open_replacement(path, mode=BY_UMASK, is_durable=False) as file:
            file.write(first)
            file.writelines(filled)
    except OSError as error:
        raise _unwritable(path, error) from None
    done.files.append(path)


class _Unwritable(UsageError):
    """The folder can no longer be written to."""


def _unwritable(path: Path, error: OSError) -> UsageError:
    why = error.strerror or str(error)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        with suppress(OSError):
            where = path if path.is_dir() else path.parent
            why += f" ({size(shutil.disk_usage(where).free)} are free)"
    return _Unwritable(f"cannot write {path}", why=why, mend="name another directory with --out")


def _print_written(done: WrittenFiles) -> None:
    for path in done.files:
        print(f"{path}  {size(path.stat().st_size)}")
    for tool, place in done.runs.items():
        print(f"{tool}: {place}")
    for name, why in (done.missing | done.left_out).items():
        print(f"atoll: no {name}: {why}", file=sys.stderr)
