"""Makes tables of a shared dataset's samples."""

import json
from collections.abc import Iterable, Sequence
from itertools import chain, compress
from pathlib import Path
from typing import Any

import torch

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.bundles.column_kinds import DIGITS, FLOAT32_EXACT_MAX, NESTED, NUMBERS, TEXT, TOKEN_IDS, column_name
from agent.logic.bundles.notation import Notation
from agent.logic.datasets.index import decode_index
from agent.logic.training.shard_selection import INDEX_FILE, shard_file
from agent.wire.data_report import ColumnInfo
from agent.workers.data.column_buffer import Cell, Cells
from agent.workers.data.column_caveats import TypeNeeded, mark_unrounded
from agent.workers.data.column_table import ColumnTable, Reads
from agent.workers.data.column_type_inference import Typed, columns_of
from agent.workers.data.shard_formats import Columns, ShardColumn, ShardReader

Selection = Iterable[tuple[int, Sequence[int]]]
"""Places of shards, each with the positions of some of its samples."""


class SharedTables:
    """Reads samples from the trainer's folder of shards. It keeps only the shard that it has read last in memory."""

    def __init__(self, folder: Path, bundle: CodeBundle, *, refuses_rounding: bool = False) -> None:
        """``bundle``: has the job's ``classes`` and ``types``. ``refuses_rounding``: as in ``Job``."""
        self._folder = folder
        self._refuses_rounding = refuses_rounding
        self.index = decode_index((folder / INDEX_FILE).read_bytes())
        self._first_ids = self.index.first_sample_ids()
        self._classes = {column_name(declared.column): declared.names for declared in bundle.classes}
        self._types = {column_name(name): wanted for name, wanted in bundle.types}
        self._columns = {column.name: column for column in self.index.columns}
        self._reads = Reads()
        self._last_read: tuple[int, ShardReader] | None = None

    def table(self, selection: Selection) -> ColumnTable:
        """Return these samples, in this order; the selection must name at least one shard.

        Raises:
            ConfigError: a shard is damaged, or a sample has a class that the job does not declare.
            OSError: a shard is not in the folder.
        """
        pieces: list[Columns] = []
        sample_ids: list[int] = []
        for place, positions in selection:
            pieces.append(self._reader(place).rows(positions))
            sample_ids += [self._first_ids[place] + position for position in positions]
        columns = {
            column_name(name): self._typed(name, _joined([piece[name] for piece in pieces]), sample_ids)
            for name in pieces[0]
        }
        infos = [
            ColumnInfo(name, column.kind, column.caveat, notation=int(column.notation & Notation.ZONES))
            for name, column in sorted(columns.items())
        ]
        if self._refuses_rounding:
            infos = mark_unrounded(infos, self._types)
        stored = {name: column.values for name, column in columns.items()}
        table = ColumnTable(stored, len(sample_ids), infos, sample_ids=torch.tensor(sample_ids, dtype=torch.int64))
        table.place = lambda row: f"sample {sample_ids[row]}"
        table.reads = self._reads
        return table

    def _reader(self, place: int) -> ShardReader:
        if self._last_read is None or self._last_read[0] != place:
            self._last_read = None  # so that two shards need not fit into memory
            with (self._folder / shard_file(place)).open("rb") as file:
                self._last_read = place, ShardReader(file, self.index, place)
        return self._last_read[1]

    def _typed(self, name: str, values: ShardColumn, sample_ids: Sequence[int]) -> Typed:
        """Give a column its type. Texts are not searched for numbers or dates, because batches could differ."""
        if self.index.format == "tokens":
            return Typed(values, TOKEN_IDS)
        key, column = column_name(name), self._columns[name]
        is_text = column.kind == "text"
        if key in self._classes or (key in self._types and not (is_text and self._types[key] == "text")):
            return self._converted(key, values, sample_ids)
        if is_text or column.kind == "nested":
            return Typed(values, TEXT if is_text else NESTED)
        numbers = torch.as_tensor(values, dtype=torch.float64).float()
        # An index that release 0.6 has written marks no column, so only the samples can tell.
        if column.needs_type or (self._refuses_rounding and _is_rounded(values, numbers)):
            return Typed(TypeNeeded(key, "the shared dataset", DIGITS), NUMBERS)
        return Typed(numbers, NUMBERS)

    def _converted(self, name: str, values: ShardColumn, sample_ids: Sequence[int]) -> Typed:
        """Convert a column that the job names in ``classes`` or ``types``, as that of a private table."""
        # The second column keeps a row whose cell is empty from being left out.
        cells = Cells("the shared dataset's", [name, f"{name} of sample"], "sample")
        plain = values.tolist() if isinstance(values, torch.Tensor) else values
        for value, sample_id in zip(plain, sample_ids, strict=True):
            cells.add([_cell(value), sample_id], sample_id)
        cells.pack()
        typed = columns_of(cells, self._classes, self._types, "", may_have_total=False)[name]
        return Typed(typed.refusal, typed.kind) if typed.refusal else typed


def _is_rounded(values: ShardColumn, numbers: torch.Tensor) -> bool:
    """Whether float32 has changed a long number. Python compares an integer with a float exactly."""
    is_long = numbers.abs() >= FLOAT32_EXACT_MAX
    if not is_long.any():
        return False
    exact = values.tolist() if isinstance(values, torch.Tensor) else values
    pairs = compress(zip(exact, numbers.tolist(), strict=True), is_long.tolist())
    return any(value != number and abs(value) > FLOAT32_EXACT_MAX for value, number in pairs)


def _joined(parts: Sequence[Any]) -> ShardColumn:
    if all(isinstance(part, torch.Tensor) for part in parts):
        return torch.cat([*parts])
    return [*chain.from_iterable(part.tolist() if isinstance(part, torch.Tensor) else part for part in parts)]


def _cell(value: object) -> Cell:
    if value is None or isinstance(value, (str, int, float)):
        return value
    return json.dumps(value, ensure_ascii=False, default=str)
