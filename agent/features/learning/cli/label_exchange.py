"""``atoll dataset export`` and ``import``: samples go to Label Studio or CVAT, and their labels come back."""

import argparse
import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile, is_zipfile

from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.output import print_json
from agent.cli.shared.removal_warnings import warn_first
from agent.cli.shared.text_files import read_spreadsheet_text, unwritable
from agent.drivers.system.clock import wall_s
from agent.features.learning.cli.device_log import AHEAD_S_MAX, NAMED_MAX, DeviceLog, LogFormat
from agent.features.learning.cli.label_table import LabelTable
from agent.features.learning.cli.labelled_export import write_export
from agent.features.learning.logic.answers import KeyPage, Labelled, ListedSample, ReadingPage, SamplePage, Settled
from agent.features.learning.logic.label_exports import read_export
from agent.foundation.errors import NotFound, UsageError
from agent.foundation.text_file_encoding import decode_text
from agent.foundation.zip_errors import ZIP_ERRORS

FILE_BYTES_MAX = 256 << 20
"""Label Studio writes some 10 KiB for a picture with many boxes."""
BATCH_BYTES = 1 << 20
"""Well within what the admin socket takes in one request."""
BATCH_LABELS = 1000
"""The site takes no other feedback while it stores a batch."""
TASKS, CVAT_FILE = "tasks.json", "annotations.xml"


def export_samples(args: argparse.Namespace) -> int:
    """Copy the samples without a label into a new folder: pictures as files, rows and texts as Label Studio's tasks."""
    client, path, skip = admin_client(args), f"/1/samples/{args.dataset}", 0
    if args.format and not args.labelled:
        raise UsageError("--format is for labelled samples", mend="add --labelled")
    # This skips all samples. If they are locked, it fails before an export is on record.
    task = SamplePage.read(client.get(path, skip=str(1 << 62))).task
    if args.classes and not (args.labelled and task == "boxes"):
        raise UsageError("--classes numbers the classes of labelled boxes", mend="add --labelled, or leave it out")
    client.post(f"{path}/access", {"action": "exported"})
    if args.labelled:
        return _export_labelled(args, client, path)
    samples: dict[str, ListedSample] = {}
    while some := SamplePage.read(client.get(path, skip=str(skip))).samples:
        samples, skip = samples | {sample.id: sample for sample in some}, skip + len(some)
    tasks = [{"data": {**(sample.cells or {}), "sample": name}} for name, sample in samples.items() if not sample.file]
    count = len(tasks)
    try:
        args.folder.mkdir(0o700, parents=True)
        if tasks:
            (args.folder / TASKS).write_text(json.dumps(tasks, indent=1))
        for name, sample in () if tasks else samples.items():
            with suppress(NotFound):  # it has given way to a newer one
                (args.folder / sample.file).write_bytes(b"".join(client.download(f"{path}/pictures/{name}")))
                count += 1
    except OSError as error:
        raise unwritable(args.folder, error, "name a new directory") from None
    if args.json:
        print_json({"samples": count})
    else:
        print(f"Wrote {count} samples to {args.folder}. These copies do not expire; delete them after the import.")
        print("Samples that have a label are left out; --labelled exports those.")
    return 0


def _export_labelled(args: argparse.Namespace, client: AdminClient, path: str) -> int:
    page = SamplePage.read(client.get(path, labelled_after="0"))
    samples = [*page.samples]
    while page.next is not None:
        page = SamplePage.read(client.get(path, labelled_after=str(page.next)))
        samples += page.samples

    page.classes = args.classes or page.classes

    def picture_of(sample: str) -> bytes:
        return b"".join(client.download(f"{path}/pictures/{sample}"))

    try:
        count = write_export(args.folder, page, samples, args.format or "", picture_of)
    except OSError as error:
        raise unwritable(args.folder, error, "name a new directory") from None
    by_model = sum(sample.labeller == "model" for sample in samples)
    if args.json:
        print_json({"samples": count, "model_labelled": by_model})
    else:
        print(f"Wrote {count} labelled samples to {args.folder}; {by_model} of them are model-labelled.")
        print("These copies do not expire, and `atoll dataset forget` cannot reach them.")
    return 0


def import_labels(args: argparse.Namespace) -> int:
    """Take the labels of an export; none if any does not fit."""
    client, path = admin_client(args), f"/1/samples/{args.dataset}"
    dataset, text = SamplePage.read(client.get(path)), _text(args.file)
    if args.key or args.label or not text.lstrip().startswith(("[", "{", "<")):
        return _import_table(args, text, dataset)
    task = dataset.task
    found, count = read_export(text, task, has_empty=args.empty), 0
    for is_trial in (True, False):
        bodies = (
            {"labels": dict(some), "is_import": True, "is_trial": is_trial} for some in _batches(found.labels.items())
        )
        count = sum(Labelled.read(client.post(f"{path}/labels", body)).labelled for body in bodies)
    unknown = found.foreign + len(found.labels) - count
    if args.json:
        print_json({"labelled": count, "unlabelled": found.unlabelled, "unknown": unknown})
        return int(not count)
    print(f"Labelled {count} samples of {args.dataset}.")
    if found.unlabelled:
        hint = "; with --empty, images without a box count as empty scenes" * (task == "boxes")
        print(f"Left out {found.unlabelled} that have no {task} in the file{hint}.")
    if unknown:
        print(
            f"Left out {unknown} that are not samples here: they are gone, or did not come from atoll dataset export."
        )
    return int(not count)


def _import_table(args: argparse.Namespace, text: str, dataset: SamplePage) -> int:
    client, path, key = admin_client(args), f"/1/samples/{args.dataset}", args.key or ""

    def rows() -> Iterator[list[Any]]:
        page = KeyPage.read(client.get(f"{path}/keys", column=key))
        yield from page.rows
        while page.next is not None:
            page = KeyPage.read(client.get(f"{path}/keys", column=key, after=str(page.next)))
            yield from page.rows

    names = [args.label] if args.label else ["label", dataset.label_column]
    table = LabelTable(text, args.file, key, names, dataset.classes, args.decimal or "")
    labels = table.joined(rows(), dataset.task)
    count = _send_feedback(client, path, labels)
    unknown = table.unknown + len(labels) - count
    if args.json:
        print_json({"labelled": count, "unlabelled": table.unlabelled, "unknown": unknown})
        return int(not count)
    print(f"Labelled {count} rows of {args.dataset}.")
    if table.unlabelled:
        print(f"Left out {table.unlabelled} lines without a label.")
    if unknown:
        print(f"Left out {unknown} lines whose {key or 'id'} no request has here.")
        print("It must be written as in the request, which waits only at its own site, and for feedback_days.")
    return int(not count)


def import_log(args: argparse.Namespace) -> int:
    """Label the readings in the periods of a log; none if any line is unclear."""
    client, path = admin_client(args), f"/1/samples/{args.dataset}"
    source = args.source or "*"
    dataset, page = SamplePage.read(client.get(path)), ReadingPage.read(client.get(f"{path}/readings", source=source))
    _check_log_options(args, page)
    form = LogFormat(**{option: value for option, value in vars(args).items() if option in LogFormat._fields})
    log = DeviceLog(read_spreadsheet_text(args.file, FILE_BYTES_MAX), args.file, form, wall_s(), dataset.label_column)
    complete_until = form.end_of_log(args.complete_until) if args.complete_until else 0.0
    readings, sources = _read_readings(client, path, source, page)
    devices = {device for device, *_ in readings}
    renamed = log.match_devices(devices, skip_unknown=args.skip_unknown)
    labels, periods = log.joined(readings, dataset.task), log.list_periods(devices)
    if not args.source:
        _refuse_shared_names(sources, {device for device, *_ in periods})
    warn_first(args, _log_warnings(args, page, complete_until))
    count = _send_feedback(client, path, labels)
    unknown = sorted(log.lines - {line for *_, line, _ in labels})
    is_remembered = periods and page.silence and dataset.task == "class" and page.sources is not None
    if is_remembered:
        client.post(f"{path}/periods", {"periods": periods, "source": source})
    settled = _settle_readings(client, path, readings, complete_until) if args.complete_until else 0
    exit_code = 0 if count or settled else 1
    if args.json:
        print_json({"labelled": count, "unknown": len(unknown), "settled": settled, "renamed": renamed, "shared": {}})
        return exit_code
    print(f"Labelled {count} readings of {args.dataset} from {len(log.lines) - len(unknown)} lines.")
    for written, device in renamed.items():
        print(f"Took {written!r} for the device {device!r}.")
    if unknown:
        _print_unknown_lines(unknown, is_remembered=bool(is_remembered))
    if args.complete_until:
        print(f"{settled} readings have become samples; those without a report are {page.silence!r}.")
    elif page.silence:
        print("Jobs get new readings after feedback_days, or immediately with --complete-until.")
    return exit_code


def _check_log_options(args: argparse.Namespace, page: ReadingPage) -> None:
    """Refuse options that the agent or the dataset does not support."""
    if args.source and page.sources is None:
        raise UsageError("the agent is older than this command, and knows no --source", mend="restart or upgrade it")
    if args.complete_until and not page.silence:
        mend = "set its `silence` to that label, and run atoll reload"
        raise UsageError(f"dataset {args.dataset} has no label for readings that nobody reports", mend=mend)


def _log_warnings(args: argparse.Namespace, page: ReadingPage, complete_until: float) -> list[str]:
    if complete_until <= wall_s() + AHEAD_S_MAX:
        return []
    warning = (
        f"--complete-until {args.complete_until} is in the future, so all readings up to now that the log does not"
        f" mention get the label {page.silence!r}; check the date"
    )
    return [warning]


def _settle_readings(client: AdminClient, path: str, readings: Sequence[Any], until: float) -> int:
    """Turn the readings before ``until`` into samples; returns how many have become one."""
    due = [sample_id for _, at, sample_id, *_ in readings if sample_id and at < until]
    bodies = [{"ids": ids, "until": until} for ids in _batches(due)]
    return sum(Settled.read(client.post(f"{path}/settle", body)).settled for body in bodies)


def _print_unknown_lines(lines: Sequence[int], *, is_remembered: bool) -> None:
    last = "..., " * (len(lines) > NAMED_MAX) + ", ".join(map(str, lines[-NAMED_MAX:]))
    print(f"Left out {len(lines)} lines in whose time this site has kept no reading of the device: line {last}.")
    if is_remembered:
        print("The site remembers them, and labels their readings if those arrive later.")


def _read_readings(client: AdminClient, path: str, source: str, page: ReadingPage) -> tuple[list[Any], list[Any]]:
    """Return the ``rows`` and the ``sources`` of this page and all later ones."""
    readings, sources = [*page.rows], [*(page.sources or ())]
    while page.next is not None:
        page = ReadingPage.read(client.get(f"{path}/readings", after=str(page.next), source=source))
        readings += page.rows
        sources += page.sources or ()
    return readings, sources


def _refuse_shared_names(sources: Iterable[Sequence[str]], devices: Collection[str]) -> None:
    """Refuse a log with a device whose name several sources have. ``sources`` has pairs of device and source."""
    found: dict[str, set[str]] = {}
    for device, source in sources:
        if device in devices:
            found.setdefault(device, set()).add(source)
    for device, names in found.items():
        if len(names) > 1:
            raise UsageError(
                f"the sources {' and '.join(sorted(names))} each have a device {device!r:.80}",
                why="its lines would label the readings of all of them",
                mend="give --source NAME for the log of one source, or --source '*' if it is the same device",
            )


def _send_feedback(client: AdminClient, path: str, labels: list[list[Any]]) -> int:
    for batch in _batches(labels):
        client.post(f"{path}/feedback", {"labels": batch, "is_trial": True})
    bodies = ({"labels": batch, "is_trial": False} for batch in _batches(labels))
    return sum(Labelled.read(client.post(f"{path}/feedback", body)).labelled for body in bodies)


def _text(file: Path) -> str:
    if not (file.is_file() and is_zipfile(file)):
        return read_spreadsheet_text(file, FILE_BYTES_MAX)
    try:
        with ZipFile(file) as archive:
            # With other methods, which CVAT does not use, ``zipfile`` takes as much memory as the file asks for.
            entries = (info for info in archive.infolist() if info.compress_type in (ZIP_STORED, ZIP_DEFLATED))
            (entry,) = (info for info in entries if Path(info.filename).name == CVAT_FILE)
            with archive.open(entry) as content:
                return decode_text(content.read(FILE_BYTES_MAX), file)
    except ZIP_ERRORS:
        mend = "export 'CVAT for images 1.1' from CVAT, or JSON from Label Studio"
        raise UsageError(f"{file} does not have one readable {CVAT_FILE}", mend=mend) from None


def _batches(labels: Iterable[Any]) -> Iterator[list[Any]]:
    batch, size = [], 0
    for label in labels:
        batch.append(label)
        size += len(json.dumps(label))
        if size > BATCH_BYTES or len(batch) == BATCH_LABELS:
            yield batch
            batch, size = [], 0
    yield batch
