"""Reads the data set that a site's operator has bound, and holds some of its rows out."""

import json
import re
import zlib
from array import array
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from types import MappingProxyType
from typing import TYPE_CHECKING

import numpy as np
import torch

from agent.drivers.datasets.data_format_detection import (
    WITH_BOXES,
    Format,
    files_in,
    format_of,
    format_of_files,
    images_among,
)
from agent.drivers.datasets.folder_layouts import TEST, TRAIN, VAL
from agent.drivers.system.extras import install_advice
from agent.foundation.errors import ConfigError
from agent.logic.bundles.cell_values import MISSING, plain
from agent.logic.bundles.column_kinds import TEXT, column_name
from agent.logic.bundles.number_and_date_parsing import is_value
from agent.logic.training.trainer_messages import LocalData
from agent.wire.data_report import ColumnInfo
from agent.wire.internal.collected_data import PICTURES_PERSONS
from agent.workers.data.column_buffer import Cells
from agent.workers.data.column_caveats import mark_unrounded
from agent.workers.data.column_table import ColumnTable, ColumnUnclear
from agent.workers.data.column_type_inference import Typed, columns_of, drop_total, written_cells
from agent.workers.data.delimited_text import read_delimited
from agent.workers.data.errors import DatasetUnreadable, SamplesUnfit
from agent.workers.data.holdout import (
    ROWS_MIN,
    group_by_person,
    split_as_given,
    split_by_chance,
    split_by_group,
    split_by_person,
    split_by_time,
)
from agent.workers.data.idx_images import read_idx_images
from agent.workers.data.images.folder_samples import Sample
from agent.workers.data.images.lazy_images import Column
from agent.workers.data.job_rows import JobRows, Rows
from agent.workers.data.joined_columns import joined
from agent.workers.data.json_lines import read_json
from agent.workers.data.sqlite_query import read_query
from agent.workers.sandbox.out_of_memory import is_out_of_memory

if TYPE_CHECKING:
    from agent.workers.data.folders import Folder

FOLDER = "folder"
"""The ``group_column`` of a folder of files."""
PADDING = re.compile(r"^0+(?=\d)|(?<=\d)\.0+$")
"""Programs write one identifier as 7, 007 and 7.0."""


class DatasetTooLarge(ConfigError, MemoryError):
    """The data set does not fit into memory."""

    summary = "the site's data do not fit into the memory for training"


class TimeColumnUnsuitable(ConfigError):
    """The rows cannot be sorted by the column that the job names."""

    def __init__(self, name: str, path: Path, why: str) -> None:
        super().__init__(
            f"cannot sort the rows of {path} by {name!r}",
            why=why,
            mend="correct time_column in the job file, or the data",
        )
        self.summary = f"the site's data cannot be sorted by {name!r}"


class GroupColumnUnsuitable(ConfigError):
    """The rows cannot be grouped by the column that the job names."""

    def __init__(self, name: str, path: object, why: str) -> None:
        super().__init__(
            f"cannot group the rows of {path} by {name!r}",
            why=why,
            mend="correct group_column in the job file, the dataset's setting person, or the data",
        )
        self.summary = f"the site's data cannot be grouped by {name!r}"


def read_local_data(
    data: LocalData,
    classes: Mapping[str, Sequence[str]],
    time_column: str = "",
    *,
    types: Mapping[str, str] = MappingProxyType({}),
    group_column: str = "",
    wants_paths: bool = False,
    may_want_paths: bool = False,
    wants_samples: bool = True,
    is_for_recipe: bool = False,
    is_lenient: bool = False,
    is_by_person: bool = False,
    keeps_persons: bool = True,
    advanced: Callable[[float], object] = lambda _: None,
    rows: JobRows | None = None,
) -> tuple[ColumnTable, ColumnTable]:
    """Return the rows to train on and those held out, the same at each start and from each format.

    Args:
        data: the data set as the operator has bound it.
        classes: column name to its classes, which become their numbers in this order.
        time_column: sort the rows by it, and hold out the last ones; empty: hold out any.
        types: column name to its type, where that is not the default.
        group_column: rows with one value in it are all held out, or none; also with ``time_column``.
        wants_paths: give a folder of several kinds of files as their paths, even if most are images or texts.
        may_want_paths: the same for a folder with boxes, or with subfolders that the job does not name as classes.
            Other images and texts get their paths as a further column.
        wants_samples: with False, those are only paths too, unless the job has classes for them.
        is_for_recipe: refuse labels of IDX files that the shipped recipes do not know.
        is_lenient: a cell that does not fit counts as missing, and a line or image that does not is left out.
        is_by_person: noise protects the groups. A row without one is left out, as it could belong to any of them.
        keeps_persons: without ``time_column`` and ``group_column``, the data set's persons are held out whole. Not if
            ``is_lenient``: noise for rows would not hide one that moves all rows of another person to the other side.
        advanced: called with the share of a folder's files that have been read.
        rows: those of an earlier reading for the same job; it learns those of the first. Only a job is refused the
            columns whose values would change.

    Raises:
        ConfigError: the data cannot be read, or have a class that is not declared. The text is for this site only.
    """
    try:
        path = Path(data.path)
        form = format_of(path, wants_paths=wants_paths)
        # The persons of a folder are in no column, so any name will do for them.
        _check_fit(data, form, time_column, FOLDER if is_by_person else group_column)
        keeps_persons = keeps_persons and not (is_lenient or is_by_person or time_column or group_column)
        if form is Format.IDX:
            tables = _idx_tables(data, rows, is_for_recipe=is_for_recipe)
        elif path.is_dir():
            from agent.workers.data.folders import Folder, are_paths_wanted  # noqa: PLC0415 - Pillow

            form = _format_for_job(path, form, classes, may_want_paths=may_want_paths)
            is_paired = may_want_paths and are_paths_wanted(path, form, classes, wants_samples=wants_samples)
            folder = Folder(
                path,
                Format.FILES if is_paired else form,
                classes,
                types,
                advanced,
                rows.select if rows else None,
                is_paired=is_paired,
                has_paths=may_want_paths,
                is_lenient=is_lenient,
                is_grouped=is_by_person or bool(group_column),
                collected=Path(data.samples) if data.samples else None,
                collected_origin=Path(data.samples_origin) if data.samples_origin else None,
            )
            tables = _folder_tables(
                data, folder, group_column, rows, is_by_person=is_by_person, keeps_persons=keeps_persons
            )
        else:
            tables = _file_tables(
                data,
                form,
                classes,
                types,
                time_column,
                group_column,
                rows,
                is_lenient=is_lenient,
                is_by_person=is_by_person,
                keeps_persons=keeps_persons,
            )
    except (OSError, EOFError, zlib.error) as error:  # the last two: damaged gzip
        raise DatasetUnreadable(
            f"cannot read {getattr(error, 'filename', None) or data.path}",
            why=getattr(error, "strerror", None) or str(error),
            mend="correct the path of the dataset in the configuration, or the file and its permissions",
        ) from None
    except ImportError as error:
        # A site that was installed before Parquet, workbooks or images could be read lacks their packages.
        raise DatasetUnreadable(f"cannot read {data.path}", why=str(error), mend=install_advice("train")) from None
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise DatasetTooLarge(
            f"cannot train on {data.path}",
            why="it does not fit into the memory that training may use",
            mend="bind fewer rows or columns, or allow more memory",
        ) from None
    tables[0].is_training = True
    return tables


def _idx_tables(data: LocalData, rows: JobRows | None, *, is_for_recipe: bool) -> tuple[ColumnTable, ColumnTable]:
    tables = read_idx_images(data, is_for_recipe=is_for_recipe)
    if rows:
        rows.require_same([torch.as_tensor(table[name]) for table in tables for name in table])
        for table in tables:
            table.reads.clear()
    return tables


def _folder_tables(
    data: LocalData,
    folder: "Folder",
    group_column: str,
    rows: JobRows | None,
    *,
    is_by_person: bool,
    keeps_persons: bool,
) -> tuple[ColumnTable, ColumnTable]:
    """Split a folder's samples into those to train on and those held out."""
    samples = folder.samples
    persons = _persons_of_files(data, samples) if is_by_person or data.minimum.person else []
    if is_by_person:
        groups = persons
        first_split = partial(_folder_rows, data, samples, "", persons)
    elif keeps_persons and (groups := group_by_person(persons)):
        first_split = partial(_folder_rows, data, samples, "", groups=groups)
    else:
        groups = [sample.group if group_column else sample.pair or str(sample.file) for sample in samples]
        first_split = partial(_folder_rows, data, samples, group_column)
    trained, held = rows.split(first_split, folder.readable, groups) if rows else first_split()
    tables = folder.table(trained), folder.table(held)
    _note_persons(tables, (trained, held), persons, is_by_person=is_by_person)
    return tables


def read_persons(path: Path, query: str, column: str) -> tuple[list[str], bool]:
    """Return the person of each row of a table as jobs see it, and whether damaged lines were left out."""
    cells = _cells(path, format_of(path), query, is_lenient=True)
    return [*map(_person_key, _groups(cells, column, is_lenient=True))], bool(cells.skipped)


def _person_key(group: str) -> str:
    """Two spellings of one key would double a person's part, while joining two persons only protects them more."""
    key = PADDING.sub("", column_name(group))
    return "" if key in MISSING else key


def _persons_of_files(data: LocalData, samples: Sequence[Sample]) -> list[str]:
    """Return each file's person: the key that it was collected with, or else its group.

    A group counts only if the file lies directly in it, because the job's code decides how deeper folders are read.
    """
    listed = Path(data.paths[-1], PICTURES_PERSONS)
    collected = json.loads(listed.read_bytes()) if listed.exists() else None

    def key(sample: Sample) -> str:
        if collected is not None and (sample.file.is_absolute() or not data.samples):
            return str(collected.get(sample.file.name, ""))
        return sample.group if sample.group == sample.file.parent.name else ""

    return [_person_key(key(sample)) for sample in samples]


def _note_persons(tables: Sequence[ColumnTable], rows: Rows, persons: Sequence[str], *, is_by_person: bool) -> None:
    for table, chosen in zip(tables, rows, strict=True):
        table.persons, table.is_by_person = [persons[row] for row in chosen.tolist()] if persons else (), is_by_person
    if is_by_person and (unnamed := persons.count("")):
        tables[0].skipped = [f"{unnamed} rows that name no person", *tables[0].skipped]


def _check_fit(data: LocalData, form: Format, time_column: str, group_column: str) -> None:
    path, query = Path(data.path), data.query
    if data.samples and (form is Format.IDX or path.is_dir() != Path(data.samples).is_dir()):
        raise SamplesUnfit(form, format_of(Path(data.samples)))
    if time_column and path.is_dir():
        raise TimeColumnUnsuitable(time_column, path, "a directory has no such column; leave time_column out")
    if group_column and form is Format.IDX:
        raise GroupColumnUnsuitable(group_column, path, f"{form} have no groups")
    if group_column and path.is_dir() and column_name(group_column) != FOLDER:
        why = (
            f'the files of a directory are grouped by their subdirectories, with group_column = "{FOLDER}";'
            " lay them out as CLASS/GROUP/FILE, or for paths as GROUP/FILE"
        )
        raise GroupColumnUnsuitable(group_column, path, why)
    if query and form not in (Format.SQLITE, Format.WORKBOOK):
        raise DatasetUnreadable(
            f"cannot query {path}",
            why=f"it is {form}, and only SQLite databases can be queried",
            mend="remove query from the dataset's configuration, or import the file into a database",
        )


def _format_for_job(path: Path, form: Format, classes: Mapping[str, Sequence[str]], *, may_want_paths: bool) -> Format:
    """Leave the boxes of a folder alone if the job reads it as paths, or classifies its images."""
    from agent.workers.data.folders import are_subfolders_classes  # noqa: PLC0415 - Pillow

    if form not in WITH_BOXES:
        return form
    files = list(files_in(path))
    if are_subfolders_classes(images_among(files), classes) and not may_want_paths:
        return Format.IMAGES
    return format_of_files(files, wants_paths=True) if may_want_paths else form


def _folder_rows(
    data: LocalData,
    samples: Sequence[Sample],
    group_column: str,
    persons: Sequence[str] = (),
    groups: Sequence[str] = (),
) -> Rows:
    """Hold out the folder's own images for validation, or else those for testing, or else some by their names."""
    splits: dict[str, list[int]] = {TRAIN: [], VAL: [], TEST: []}
    is_split = any(file.split == TRAIN for file in samples)
    for row, sample in enumerate(samples):
        if not persons or persons[row]:
            splits[(is_split and sample.split) or TRAIN].append(row)
    trained, held = splits[TRAIN], splits[VAL] or splits[TEST]
    if group_column:
        _check_groups(data, group_column, [samples[row] for row in trained], [samples[row] for row in held])
    if held:
        return split_as_given(data, trained, held)
    if persons:
        return split_by_person(data, persons)
    if groups or group_column:
        return split_by_group(data, groups or [file.group for file in samples])
    if len({file.pair for file in samples}) >= ROWS_MIN * data.parts:
        return split_by_group(data, [file.pair for file in samples])
    return split_by_chance(data, [Random(file.file.as_posix()).random() for file in samples])  # noqa: S311 - not a secret


def _check_groups(data: LocalData, name: str, trained: Sequence[Sample], held: Sequence[Sample]) -> None:
    if loose := next((sample for sample in (*trained, *held) if not sample.group), None):
        why = f"{loose.file} is in no group's directory, as in CLASS/GROUP/FILE"
        raise GroupColumnUnsuitable(name, data.path, why)
    if both := {sample.group for sample in trained} & {sample.group for sample in held}:
        why = f"{min(both)} has files both for training and for validation"
        raise GroupColumnUnsuitable(name, data.path, why)


def _file_tables(
    data: LocalData,
    form: Format,
    classes: Mapping[str, Sequence[str]],
    types: Mapping[str, str],
    time_column: str,
    group_column: str,
    of_job: JobRows | None,
    *,
    is_lenient: bool,
    is_by_person: bool,
    keeps_persons: bool,
) -> tuple[ColumnTable, ColumnTable]:
    path, job_rows = Path(data.path), of_job or JobRows(data)
    files = _selected_cells(data, form, classes, job_rows, is_lenient=is_lenient)
    random, count = Random(0), sum(cells.count for cells in files)  # noqa: S311 - not a secret
    groups = _groups_of_files(files, group_column, is_lenient=is_lenient) if group_column else None
    person = group_column if is_by_person else data.minimum.person
    # Original data need not have the key of the samples, and a job that has trained without the column goes on.
    is_first_use = keeps_persons and of_job is not None and not (data.hidden or of_job.has_trained)
    is_needed = is_by_person or bool(data.minimum.persons) or is_first_use
    persons = _persons_of_rows(files, person, is_needed=is_needed) if person else []
    if is_by_person:
        groups = persons
    elif keeps_persons:
        groups = group_by_person(persons) or None
    columns, skipped = _joined_columns(data, files, classes, types, time_column, is_lenient=is_lenient)
    infos = [
        ColumnInfo(name, column.kind, column.caveat, is_like_cell=is_value(name), notation=column.notation)
        for name, column in sorted(columns.items())
    ]

    def first_split() -> Rows:
        if is_by_person:
            return split_by_person(data, persons)
        grouped = None if groups is None else split_by_group(data, groups)
        if not time_column:
            return grouped or split_by_chance(data, [random.random() for _ in range(count)])
        times = _times(columns, time_column, path, is_lenient=is_lenient)
        if grouped is None:
            return split_by_time(data, times)
        trained, held = (some[times[some].argsort(stable=True)] for some in grouped)
        return trained, held

    rows = job_rows.split(first_split, groups=groups, is_by_time=bool(time_column) and groups is None)
    if of_job and not of_job.may_round:
        columns |= _find_refused(columns, has_trained=of_job.has_trained)
        infos = mark_unrounded(infos, types)
    parts = _move_into_parts(columns, rows)
    tables = ColumnTable(parts[0], len(rows[0]), infos, skipped), ColumnTable(parts[1], len(rows[1]), infos)
    _note_persons(tables, rows, persons, is_by_person=is_by_person)
    if data.cycle:
        tables[0].place, tables[1].place = (partial(_place, files, chosen) for chosen in rows)
    return tables


def _find_refused(columns: Mapping[str, Typed], *, has_trained: bool) -> dict[str, Typed]:
    """Return the columns that a job must not get as they are, each as its error.

    Once the job has trained, the cause is in new rows. The job then waits for the site's operator, and does not fail.
    """
    return {
        name: Typed(ColumnUnclear(error.what, why=error.why, mend=error.mend) if has_trained else error)
        for name, column in columns.items()
        if (error := column.refusal)
    }


def _groups_of_files(files: Sequence[Cells], column: str, *, is_lenient: bool) -> list[str]:
    return [group for cells in files for group in _groups(cells, column, is_lenient=is_lenient)]


def _persons_of_rows(files: Sequence[Cells], column: str, *, is_needed: bool) -> list[str]:
    """Unless the column ``is_needed``, the rows of a file without it name nobody."""
    persons: list[str] = []
    for cells in files:
        is_read = is_needed or column_name(column) in map(column_name, cells.names)
        persons += map(_person_key, _groups(cells, column, is_lenient=True)) if is_read else [""] * cells.count
    return persons


def _joined_columns(
    data: LocalData,
    files: Sequence[Cells],
    classes: Mapping[str, Sequence[str]],
    types: Mapping[str, str],
    time_column: str,
    *,
    is_lenient: bool,
) -> tuple[dict[str, Typed], list[str]]:
    """Return the columns of all files, and notes on what was skipped. The files lose their cells."""
    columns: dict[str, Typed] = {}
    skipped: list[str] = []
    for cells in files:
        texts = {name: "text" for name, column in columns.items() if column.kind == TEXT}
        found = columns_of(cells, classes, {**texts, **types}, time_column, is_lenient=is_lenient)
        if data.hidden:
            found.pop(column_name(data.hidden), None)
        skipped += cells.skipped
        skipped += [column.misfits for column in found.values() if column.misfits]
        columns = joined(columns, found) if columns else found
        cells.columns.clear()  # the tables keep ``files``, for the places of their rows
    return columns, skipped


def _move_into_parts(columns: dict[str, Typed], rows: Rows) -> tuple[dict[str, Column | ColumnUnclear], ...]:
    """Empty ``columns`` into the part to train on and the part that is held out."""
    parts: tuple[dict[str, Column | ColumnUnclear], ...] = ({}, {})
    while columns:  # column by column, so that at most one is in memory twice
        name, column = columns.popitem()
        for part, chosen in zip(parts, rows, strict=True):
            part[name] = _rows(column.values, chosen)
    return parts


def _selected_cells(
    data: LocalData, form: Format, classes: Mapping[str, Sequence[str]], job_rows: JobRows, *, is_lenient: bool
) -> list[Cells]:
    """Return the job's rows of each file. Others are dropped first, as they could give a column another meaning."""
    files = [_cells(Path(data.path), form, data.query, is_lenient=is_lenient)]
    files[0].stated = data.notation
    if not is_lenient:  # with noise, no row may decide whether another one counts
        drop_total(files[0], classes)
    files += [read_json(Path(data.samples), is_lenient=is_lenient)] if data.samples else []
    is_kept = job_rows.select(sum((cells.keys for cells in files), array("Q")))
    for cells, kept in zip(files, np.split(is_kept, [files[0].count]), strict=False):
        cells.keep(kept)
    return [cells for cells in files if cells.count] or files[:1]


def _place(files: Sequence[Cells], chosen: torch.Tensor, row: int) -> str:
    number = int(chosen[row])
    return files[0].place(number) if number < files[0].count else files[1].place(number - files[0].count)


def _cells(path: Path, form: Format, query: str, *, is_lenient: bool) -> Cells:
    match form:
        case Format.SQLITE:
            return read_query(path, query)
        case Format.PARQUET:
            from agent.workers.data.parquet import read_parquet  # noqa: PLC0415 - arro3

            return read_parquet(path)
        case Format.WORKBOOK:
            from agent.workers.data.workbook import read_workbook  # noqa: PLC0415 - calamine

            return read_workbook(path, query)
        case Format.JSON:
            return read_json(path, is_lenient=is_lenient)
        case _:
            return read_delimited(path, is_lenient=is_lenient)


def _groups(cells: Cells, name: str, *, is_lenient: bool) -> list[str]:
    """Return the group of each row, from its cell as written: float32 would merge long identifiers.

    Raises:
        GroupColumnUnsuitable: there is no such column, or it has empty cells.
    """
    if (written := written_cells(cells, name)) is None:
        names = ", ".join(map(column_name, cells.names))
        raise GroupColumnUnsuitable(name, cells.source, f"the columns are: {names}")
    keys = {cell: PADDING.sub("", plain(cell).strip()) for cell in set(written)}
    if not is_lenient and not MISSING.isdisjoint(keys.values()):
        row = next(row for row, cell in enumerate(written) if keys[cell] in MISSING)
        raise GroupColumnUnsuitable(name, cells.source, f"it is empty in {cells.place(row)}")
    return [keys[cell] for cell in written]


def _rows(column: Column | ColumnUnclear, chosen: torch.Tensor) -> Column | ColumnUnclear:
    if isinstance(column, ColumnUnclear):
        return column
    if isinstance(column, torch.Tensor):
        return column[chosen]
    return [column[row] for row in chosen.tolist()]


def _times(columns: Mapping[str, Typed], name: str, path: Path, *, is_lenient: bool) -> torch.Tensor:
    """Return numbers in the order of the exact values of the column by which the rows are sorted.

    Raises:
        TimeColumnUnsuitable, ColumnUnclear: there is no such column of numbers or dates, or it has empty cells.
    """
    if (column := columns.get(column_name(name))) is None:
        raise TimeColumnUnsuitable(name, path, f"the columns are: {', '.join(columns)}")
    if isinstance(found := column.values, ColumnUnclear):
        raise found
    if not isinstance(found, torch.Tensor):
        raise TimeColumnUnsuitable(name, path, "it is text, neither dates nor numbers")
    if not is_lenient and found.isnan().any():
        raise TimeColumnUnsuitable(name, path, "it has empty cells")
    return found if column.ranks is None else column.ranks
