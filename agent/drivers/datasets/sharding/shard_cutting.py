"""Turns files into shards of about equal size, in bounded memory.

A trainer reads one shard at a time, and a job is evaluated on a few, so the samples of each role are mixed over all of
its shards. The same files and options always give the same shards, so a push that is repeated sends only what the
site lacks.
"""

import os
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path
from typing import Any, Final

from agent.drivers.datasets.sharding.format_interface import COLUMN_BYTES_MIN, Block, SampleFormat, ShardingOptions
from agent.drivers.datasets.sharding.line_formats import JsonLinesFormat, TextFormat
from agent.drivers.datasets.sharding.sample_mixing import SampleMixer
from agent.drivers.datasets.sharding.source_files import SourceFile, Sources, find_sources, unreadable
from agent.drivers.datasets.sharding.text_lines import refuse_lfs_pointer
from agent.drivers.datasets.sharding.token_format import TokenFormat
from agent.drivers.system.extras import require
from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest
from agent.logic.datasets.index import SHARD_BYTES_MAX, SHARDS_MAX, DatasetIndex, Role, Shard
from agent.logic.distribution.manifest import digest_of_data

SHARDS: Final = 256
"""A dataset gets one to two times so many if their sizes allow it, so that few sites fetch the same one."""
USUAL_BYTES_MIN, USUAL_BYTES_MAX = 64 << 10, 64 << 20
"""A smaller shard costs more to ask for than to send. A larger one delays a round, and fills a trainer's memory."""
VAL_SHARD_BYTES_MIN: Final = 4 << 20
"""Every site evaluates on the same few shards."""
COMPRESSION: Final = 3
"""Assumed for compressed files, to choose the size of shards before the files are read."""
HOLDOUT: Final = 0.05
HOLDOUT_BYTES: Final = 32 << 20
"""Of a large dataset, only about so much is held out."""
_OPTIONS_OF_FORMATS: Final = {
    "sample": ("text",),
    "passage_chars": ("text",),
    "columns": ("parquet", "jsonl"),
    "dtype": ("tokens",),
    "sequence": ("tokens",),
}

Store = Callable[[Digest, bytes], object]
"""Takes a shard's digest and contents."""
_AddBlock = Callable[[Block[Any]], None]


class ShardCutter:
    """Turns one folder or file into shards."""

    def __init__(self, path: Path, options: ShardingOptions) -> None:
        """Find the files; raises ``UsageError`` if they or the options are ambiguous."""
        self._options = options
        self.sources = find_sources(path, options.format, options.exclude, are_documents=options.sample == "file")
        _check_options(options, self.sources)
        self._format = _open_format(self.sources, options)
        self.notes = self._format.notes
        """What the user should know, once ``cut`` has returned."""
        self.total_bytes = sum(file.bytes for file in (*self.sources.train, *self.sources.val))
        self.read_bytes = 0

    def cut(self, store: Store) -> DatasetIndex:
        """Read all files, give each shard to ``store``, and return the index.

        Raises:
            UsageError: a file is damaged, or does not match the others; the text names the place. Or the disk has
                no room to mix the samples.
        """
        sources = self.sources
        unpacked_bytes = sum(
            file.bytes * (COMPRESSION if file.is_compressed or sources.format == "parquet" else 1)
            for file in sources.train
        )
        shard_bytes = self._options.shard_bytes or _choose_shard_bytes(unpacked_bytes)
        column_bytes = 0 if self._options.shard_bytes else COLUMN_BYTES_MIN
        train = _ShardWriter(self._format, "train", shard_bytes, column_bytes, store)
        val = _ShardWriter(self._format, "val", max(shard_bytes, VAL_SHARD_BYTES_MIN), column_bytes, store)
        held_out = iter(()) if sources.val else _choose_held_out(self._options.holdout, unpacked_bytes)
        with self._mixing(train) as add_train, self._mixing(val) as add_val:
            for block in self._read(sources.val):  # first, because it is small, and may well differ from the rest
                add_val(block)
            _divide(self._format, self._read(sources.train), held_out, add_train, add_val)
        shards = (*train.finish(), *val.finish())
        if len(shards) > SHARDS_MAX:
            raise _too_many_shards()
        index = self._format.index(shards)
        _require_samples(index, sources)
        return index

    @contextmanager
    def _mixing(self, writer: "_ShardWriter") -> Iterator[_AddBlock]:
        """Yield what takes the samples for ``writer``. Unless they keep their order, it gets them at the end."""
        if self._options.keep_order:
            yield writer.add
            return
        with closing(SampleMixer(self._format, writer.role, writer.add)) as mixer:
            yield mixer.add
            mixer.finish()

    def _read(self, files: Sequence[SourceFile]) -> Iterator[Block[Any]]:
        for source in files:
            before = self.read_bytes
            try:
                with source.path.open("rb") as file:
                    refuse_lfs_pointer(source.name, file)
                    for block in self._format.read(source, file):
                        self.read_bytes = max(self.read_bytes, before + os.lseek(file.fileno(), 0, os.SEEK_CUR))
                        yield block
                    is_changed = os.fstat(file.fileno()).st_size != source.bytes
            except OSError as error:
                raise unreadable(source.path, error) from None
            if is_changed:
                raise UsageError(f"{source.name} has changed while it was read", mend="push it once it is complete")
            self.read_bytes = before + source.bytes
        self._format.end_role()


def write_shards(path: Path, options: ShardingOptions, folder: Path) -> DatasetIndex:
    """Cut a dataset without a site. Each shard becomes a file in ``folder``, named by its digest in hex."""
    return ShardCutter(path, options).cut(lambda digest, data: (folder / digest.hex()).write_bytes(data))


class _ShardWriter:
    """Collects the samples of one role into shards."""

    def __init__(
        self, format_: SampleFormat[Any], role: Role, shard_bytes: int, column_bytes: int, store: Store
    ) -> None:
        """A shard has ``shard_bytes``, or ``column_bytes`` for each column if that is more."""
        self._format, self._store = format_, store
        self._shard_bytes, self._column_bytes = shard_bytes, column_bytes
        self.role: Role = role
        self._shards: list[Shard] = []
        self._parts: list[Any] = []
        self._samples, self._bytes = 0, 0.0
        self._layout: object = None

    def add(self, block: Block[Any]) -> None:
        start, stop = 0, block.length
        shard_bytes = max(self._shard_bytes, self._column_bytes * block.columns)
        if self._parts and block.layout != self._layout:
            self._flush()
        while start < stop:
            sample_bytes = max(block.bytes / block.length, 1.0)
            fitting = int((shard_bytes - self._bytes) / sample_bytes)
            if self._parts and fitting < 1:
                self._flush()
                continue
            end = min(stop, start + max(fitting, 1))
            part = block if end - start == stop else self._format.pick(block.samples, range(start, end))
            self._parts.append(part.samples)
            self._layout = block.layout
            self._samples += end - start
            self._bytes += (end - start) * sample_bytes
            start = end

    def finish(self) -> list[Shard]:
        if self._parts:
            self._flush()
        return self._shards

    def _flush(self) -> None:
        if len(self._shards) == SHARDS_MAX:
            raise _too_many_shards()
        data = self._format.join(self._parts)
        if max(len(data), self._bytes) > SHARD_BYTES_MAX:
            raise UsageError(f"a shard would have more than {SHARD_BYTES_MAX >> 20} MiB", mend="use smaller samples")
        shard = Shard(digest_of_data(data), len(data), self._samples, self.role)
        self._parts, self._samples, self._bytes = [], 0, 0.0
        self._store(shard.digest, data)
        self._shards.append(shard)


def _divide(
    format_: SampleFormat[Any],
    blocks: Iterator[Block[Any]],
    held_out: Iterator[int],
    add_train: _AddBlock,
    add_val: _AddBlock,
) -> None:
    """``held_out``: the numbers of the samples for validation, ascending."""
    first, chosen = 0, next(held_out, None)
    for block in blocks:
        held = set()
        while chosen is not None and chosen < first + block.length:
            held.add(chosen - first)
            chosen = next(held_out, None)
        first += block.length
        if not held:
            add_train(block)
            continue
        add_val(format_.pick(block.samples, sorted(held)))
        if others := [position for position in range(block.length) if position not in held]:
            add_train(format_.pick(block.samples, others))


def _choose_held_out(share: float | None, unpacked_bytes: int) -> Iterator[int]:
    """Yield one sample of each stretch, at a random place, so that no order in the files biases the choice.

    The first stretch gives its second sample, so that even two samples serve both roles.
    """
    stretch = 1 / share if share else max(1 / HOLDOUT, _round_down(unpacked_bytes // HOLDOUT_BYTES))
    yield 1
    for number in count(1):
        start, stop = int(number * stretch), int((number + 1) * stretch)
        if (chosen := start + zlib.crc32(b"%d" % number) % (stop - start)) > 1:
            yield chosen


def _choose_shard_bytes(unpacked_bytes: int) -> int:
    usual = min(max(unpacked_bytes // SHARDS, USUAL_BYTES_MIN), USUAL_BYTES_MAX)
    return min(_round_down(max(usual, 4 * unpacked_bytes // SHARDS_MAX)), SHARD_BYTES_MAX // 2)


def _round_down(number: int) -> int:
    """Return a power of two, so that a dataset which has grown a little keeps its earlier shards."""
    return 1 << max(number.bit_length() - 1, 0)


def _too_many_shards() -> UsageError:
    return UsageError(f"the dataset would have more than {SHARDS_MAX:,} shards", mend="give a larger --shard-mib")


def _check_options(options: ShardingOptions, sources: Sources) -> None:
    for name, formats in _OPTIONS_OF_FORMATS.items():
        if getattr(options, name) and sources.format not in formats:
            raise UsageError(
                f"--{name.replace('_', '-')} is for {' and '.join(formats)}",
                why=f"{sources.train[0].name} is {sources.format}",
                mend="leave it out, or choose other files with --format",
            )
    if options.passage_chars and options.sample not in (None, "passage"):
        raise UsageError(f"--passage-chars does not cut a {options.sample}", mend="leave out one of the two options")
    if options.holdout and sources.val:
        why = f"{sources.val[0].name} is for validation"
        raise UsageError("nothing has to be held out", why=why, mend="leave out --holdout")


def _open_format(sources: Sources, options: ShardingOptions) -> SampleFormat[Any]:
    if sources.format == "parquet":
        require("train", "Parquet cannot be read", ("arro3",))
        from agent.drivers.datasets.sharding.parquet_format import ParquetFormat  # noqa: PLC0415 - needs that extra

        return ParquetFormat(options)
    formats: dict[str, type[SampleFormat[Any]]] = {"text": TextFormat, "jsonl": JsonLinesFormat, "tokens": TokenFormat}
    return formats[sources.format](options)


def _require_samples(index: DatasetIndex, sources: Sources) -> None:
    why = f"a sample has {index.sequence:,} tokens" if index.sequence else ""
    if not index.samples("train"):
        raise UsageError(f"there is no sample in {sources.train[0].name} or beside it", why=why, mend="check the files")
    if not index.samples("val") and sources.val:
        mend = "leave it out with --exclude, so that some training samples are held out"
        raise UsageError(f"there is no sample for validation in {sources.val[0].name}", why=why, mend=mend)
    if not index.samples("val"):
        raise UsageError("there is only one sample", why="another is needed for validation", mend="push more data")
