"""Rows as plain cells: taken from a site's table or made up, and turned into the table that a job's code gets."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from math import isqrt, prod
from random import Random
from typing import Any, TypeAlias

import torch
from torch import Tensor

from agent.foundation.errors import ConfigError, UsageError
from agent.logic.bundles import column_kinds
from agent.logic.bundles.cell_values import OTHERS
from agent.logic.bundles.code_bundle import CodeBundle, words
from agent.logic.bundles.column_kinds import BOX_CLASSES, BOXES, column_name
from agent.logic.serving.named.model_names import CLASS, DATE, IMAGE, INTEGER, NUMBER, TEXT, Cell, Column
from agent.logic.training.egress_policy import PLAIN
from agent.wire.data_report import COLUMNS_MAX, NAME_CHARS_MAX, ColumnInfo
from agent.workers.data.column_table import ColumnTable, ColumnUnclear

Row: TypeAlias = dict[str, Any]
"""A ``Cell`` for each column, or the pixels of an image."""

ROWS, MADE_UP_ROWS, IMAGE_ROWS = 16, 64, 4
COLUMNS_KEPT_MAX = 2000
"""The names of more do not fit into the note."""
IMAGE_BYTES_MAX = 4 << 20
"""Larger photos are thinned out, because each is tried dozens of times."""
SIDE = 64
"""Of a made-up image for a model whose input does not show the size."""
_TYPES = {
    column_kinds.NUMBERS: NUMBER,
    column_kinds.EMPTY: NUMBER,
    column_kinds.DATES: DATE,
    column_kinds.TEXT: TEXT,
    column_kinds.CLASSES: CLASS,
    **dict.fromkeys((*column_kinds.IMAGES, column_kinds.DEEP), IMAGE),
}
_FORMS = {column_kinds.GREY: "grey", column_kinds.COLOUR: "rgb", column_kinds.IDX: "idx"}

NO_COLUMNS = "the site that has exported it does not know all columns of the data"
NOT_SENT = "the code reads paths of files or boxes, which a request cannot have"
ARE_LISTS = "the code reads tokens, lists or objects, which a request for named columns cannot have"
MAY_BE_CELLS = "the code reads columns without naming them, and their names may be cells of a first row"


class Unproven(Exception):
    """The model gets no names; the text is fixed, and has nothing of the data."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Rows to try the code on."""

    columns: Sequence[Column]
    rows: Sequence[Row]
    unfit: Mapping[str, str] = field(default_factory=dict)
    """Why the model cannot get names if the code reads a column."""

    def read(self, names: Collection[str]) -> list[Column]:
        """Return the columns that the code has read.

        Raises:
            Unproven: one cannot be sent, or named.
        """
        if reason := next((self.unfit[name] for name in names if name in self.unfit), ""):
            raise Unproven(reason)
        return [column for column in self.columns if column.name in names]


def kept_rows(table: ColumnTable) -> ColumnTable | None:
    """Return a few rows from all over a table, whose classes may be sorted; None if it is too wide to be named."""
    is_of_images = any(_TYPES.get(info.kind) == IMAGE for info in table.infos)
    count = min(table.count, IMAGE_ROWS if is_of_images else ROWS)
    rows = [at * table.count // count for at in range(count)]
    return table.take(rows) if rows and len(table) <= COLUMNS_KEPT_MAX else None


def real_sample(table: ColumnTable, bundle: CodeBundle, *, is_folder: bool) -> Sample:
    """Return the cells of ``kept_rows``.

    Raises:
        Unproven: they are tokens.
    """
    if any(info.kind == column_kinds.TOKEN_IDS for info in table.infos):
        raise Unproven(ARE_LISTS)
    columns, cells, unfit = [], {}, {}
    for info in table.infos:
        try:
            lazy = table.lazy_images if _TYPES.get(info.kind) == IMAGE else None
            values = lazy.sample(range(table.count), IMAGE_BYTES_MAX) if lazy else table[info.name]
        except ColumnUnclear:
            continue
        column = column_of(info, bundle, is_folder=is_folder)
        if info.kind not in _TYPES or (is_folder and info.name == "path"):
            unfit[info.name] = ARE_LISTS if info.kind == column_kinds.NESTED else NOT_SENT
        columns.append(column)
        is_plain = isinstance(values, Tensor) and column.type != IMAGE
        cells[info.name] = values.tolist() if is_plain else values  # type: ignore[union-attr]
    source = words(bundle).casefold()
    told = PLAIN.told_names(table.infos, {candidate.name for candidate in columns if source.has_string(candidate.name)})
    unfit |= {
        candidate.name: MAY_BE_CELLS for candidate in columns if candidate.name not in told or _is_hidden(candidate)
    }
    rows = [{name: some[at] for name, some in cells.items()} for at in range(table.count)]
    return Sample(columns, rows, unfit)


def made_up_sample(infos: Sequence[ColumnInfo], bundle: CodeBundle, shape: Sequence[int]) -> Sample:
    """Return rows for the columns that the sites have reported; ``shape``: of the model's first input.

    Raises:
        Unproven: the report lacks some, or parts of their names.
    """
    if not 0 < len(infos) <= COLUMNS_MAX or any(len(info.name) >= NAME_CHARS_MAX for info in infos):
        raise Unproven(NO_COLUMNS)
    if bundle.has_predict:  # it never gets them
        infos = [info for info in infos if info.kind not in (BOXES, BOX_CLASSES)]
    if any(info.kind in (column_kinds.NESTED, column_kinds.TOKEN_IDS) for info in infos):
        raise Unproven(ARE_LISTS)
    if any(info.kind not in _TYPES or info.name == "path" for info in infos):
        raise Unproven(NOT_SENT)
    columns = [column_of(info, bundle, is_folder=False) for info in infos]
    is_unnamed = all(column.type == TEXT for column in columns)
    unfit = {info.name: MAY_BE_CELLS for info in infos if is_unnamed and not info.is_named}
    unfit |= {column.name: MAY_BE_CELLS for column in columns if _is_hidden(column)}
    return Sample(columns, made_up_rows(columns, shape, 2)[:ROWS], unfit)


def _is_hidden(column: Column) -> bool:
    """Whether its site has kept its name. A text of this kind was only come across in a loop, and need not be sent."""
    return column.type != TEXT and re.fullmatch(r"number \d+", column.name) is not None


def made_up_rows(columns: Sequence[Column], shape: Sequence[int], largest: int) -> list[Row]:
    """Return made-up rows with numbers from 0 to ``largest``, the same in every process.

    ``shape`` is the shape of the model's first input.
    """
    random, generator = Random(largest), torch.Generator().manual_seed(largest)  # noqa: S311 - not a secret

    def cell(column: Column, number: int) -> Any:
        if column.type == TEXT:
            return " ".join(random.choices(("the", "a", "good", "Bad", "day", "7"), k=number + 1))
        if column.type == IMAGE:
            channels = {"idx": (), "grey": (1,)}.get(column.form.removesuffix("16"), (3,))
            dtype = torch.uint16 if column.form.endswith("16") else torch.uint8
            planes = (1,) if column.form == "rgb16" else channels  # only grey has 16 bits
            pixels = torch.randint(256, (*planes, *_image_size(shape, channels)), generator=generator)
            return pixels.expand(*channels, -1, -1).contiguous().to(dtype)
        if column.classes:
            return number if number < len(column.classes) else random.randrange(len(column.classes))
        return random.randrange(largest) + random.random() * (column.type != INTEGER)

    count = IMAGE_ROWS if any(column.type == IMAGE for column in columns) else MADE_UP_ROWS
    return [{column.name: cell(column, number) for column in columns} for number in range(count)]


def _image_size(shape: Sequence[int], channels: Sequence[int]) -> Sequence[int]:
    """Return the height and width that an input of this shape suggests."""
    if len(shape) > 2:  # noqa: PLR2004 - rows, height, width
        return shape[-2:]
    side = isqrt(pixels := max(0, prod(shape[1:])) // prod(channels))
    return (side, side) if side > 1 and side * side == pixels else (SIDE, SIDE)


def made_up_numbers(columns: Sequence[Column], random: Random) -> Row:
    """Return cells of all sizes for columns without texts or images; float32 holds them exactly."""
    row: Row = {}
    for column in columns:
        number = random.randint(-64, 64) * random.choice((1, 64, 4096))
        whole = random.randrange(len(column.classes)) if column.classes else number
        row[column.name] = number / 64 if column.type in (NUMBER, DATE) else whole
    return row


def filler(column: Column) -> Cell:
    """Return the cell for a column that requests do not have. Code may leave out rows with 0, or without a class."""
    if column.classes:
        return next((at for at, label in enumerate(column.classes) if label not in ("", OTHERS)), 0)
    return "" if column.type == TEXT else 1


def table_of(columns: Sequence[Column], rows: Sequence[Row]) -> ColumnTable:
    """Return the rows as the code gets those that are held out."""
    return ColumnTable(
        {column.name: _values(column, [row[column.name] for row in rows]) for column in columns}, len(rows)
    )


def decoded(content: bytes, column: Column) -> Tensor:
    """Return the pixels of an image in a request, as training has them.

    Raises:
        UsageError: it is damaged, or has other bits a pixel.
    """
    from agent.workers.data.images.image_files import COLOUR, GREY, decode  # noqa: PLC0415 - Pillow
    from agent.workers.image_decoding import add_decoder_for  # noqa: PLC0415 - the same

    add_decoder_for(content)
    try:
        pixels = decode(BytesIO(content), COLOUR if column.form.startswith("rgb") else GREY)
    except ConfigError as error:
        raise UsageError(f"column {column.name!r}: the image cannot be read", why=error.why) from None
    if (bits := 8 * pixels.element_size()) != (wanted := 16 if column.form.endswith("16") else 8):
        raise UsageError(f"column {column.name!r}: expected {wanted} bits a pixel, given {bits}")
    return pixels[0] if column.form == "idx" else pixels


def column_of(info: ColumnInfo, bundle: CodeBundle, *, is_folder: bool) -> Column:
    """Return a column of the data as a request has it."""
    name, kind = info.name, _TYPES.get(info.kind, TEXT)
    wanted = {column_name(key): dtype for key, dtype in bundle.types}.get(name, "")
    declared = next((class_list.names for class_list in bundle.classes if column_name(class_list.column) == name), ())
    if kind == CLASS and declared:
        return Column(name, CLASS, classes=declared)
    if kind == CLASS or wanted == "int64":  # the labels of IDX files are numbers
        return Column(name, INTEGER)
    if kind in (NUMBER, DATE):
        kind = DATE if wanted.endswith("date") else kind
        return Column(name, kind, "" if wanted in ("", "float32") else "float64")
    if info.kind == column_kinds.DEEP:
        return Column(name, IMAGE, "rgb16" if wanted == "rgb" else "grey16")
    return Column(name, kind, _FORMS.get(info.kind, "file" * is_folder))


def _values(column: Column, cells: list[Any]) -> Any:
    if column.type == TEXT:
        return cells
    if column.type == IMAGE:
        is_alike = len({cell.shape for cell in cells}) == 1
        return torch.stack(cells) if is_alike else [cell.clone() for cell in cells]
    if column.type in (CLASS, INTEGER):
        return torch.tensor([int(cell) for cell in cells], dtype=torch.int64)
    return torch.tensor(cells, dtype=torch.float64 if column.form else torch.float32)
