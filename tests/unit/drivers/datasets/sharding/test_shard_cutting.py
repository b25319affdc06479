"""What comes out of the shards is what pyarrow, numpy and json have written into the files."""

import gzip
import json
import math
import os
import resource
import struct
import tracemalloc
from datetime import UTC, date, datetime
from pathlib import Path
from random import Random

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import zstandard

from agent.drivers.datasets.sharding import sample_mixing
from agent.drivers.datasets.sharding.format_interface import ShardingOptions
from agent.drivers.datasets.sharding.parquet_format import ParquetFormat
from agent.drivers.datasets.sharding.shard_cutting import ShardCutter, write_shards
from agent.foundation.errors import UsageError
from agent.logic.datasets.index import decode_index, encode_index
from agent.workers.data.errors import DatasetUnreadable
from agent.workers.data.shard_formats import ShardReader


@pytest.fixture
def data(tmp_path) -> Path:
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


def write(folder: Path, files: dict) -> Path:
    for name, content in files.items():
        (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, pa.Table):
            pq.write_table(content, path, row_group_size=70)
        elif isinstance(content, np.ndarray):
            np.save(path, content) if name.endswith(".npy") else content.tofile(path)
        else:
            path.write_bytes(content.encode() if isinstance(content, str) else content)
    return folder


def cut(path: Path, *, keep_order=True, **options):
    """Return the index, and the rows for training and for validation."""
    options["keep_order"] = keep_order
    (folder := path.parent / "shards").mkdir(exist_ok=True)
    index = decode_index(encode_index(write_shards(path, ShardingOptions(**options), folder)))
    rows = {"train": [], "val": []}
    for place, shard in enumerate(index.shards):
        with (folder / shard.digest.hex()).open("rb") as file:
            columns = ShardReader(file, index, place).rows(range(shard.samples))
        lists = [column.tolist() if isinstance(column, torch.Tensor) else column for column in columns.values()]
        rows[shard.role] += [dict(zip(columns, row, strict=True)) for row in zip(*lists, strict=True)]
    return index, rows["train"], rows["val"]


def refusal(path: Path, **options) -> str:
    with pytest.raises(UsageError) as caught:
        cut(path, **options)
    return str(caught.value)


def jsonl(rows) -> str:
    return "".join(json.dumps(row) + "\n" for row in rows)


def chats(numbers) -> list[dict]:
    return [{"id": number, "messages": [{"role": "user", "content": f"Grüße {number}"}]} for number in numbers]


def texts(rows) -> list[str]:
    return [row["text"] for row in rows]


def tokens(rows) -> list[list[int]]:
    return [row["tokens"] for row in rows]


def llm_c(values: np.ndarray, count: int | None = None) -> bytes:
    magic, version = (20240520, 1) if values.dtype == np.uint16 else (20240801, 7)
    return struct.pack("<3i", magic, version, count or len(values)).ljust(1024, b"\0") + values.tobytes()


# --- roles ---------------------------------------------------------------------------------------
WRITERS = {
    "jsonl": lambda numbers: jsonl({"n": number} for number in numbers),
    "jsonl.gz": lambda numbers: gzip.compress(jsonl({"n": number} for number in numbers).encode()),
    "parquet": lambda numbers: pa.table({"n": numbers}),
    "txt": lambda numbers: "".join(f"{number}\n" for number in numbers),
    "npy": lambda numbers: np.array(numbers)[:, None],
}


@pytest.mark.parametrize("suffix", WRITERS)
@pytest.mark.parametrize(
    "names",
    [
        ("train/a", "val/a", "test/a"),
        ("data/train-00000-of-00001", "data/validation-00000-of-00001", "data/test-00000-of-00001"),
        ("fineweb_train_000001", "fineweb_val_000000", "wiki.test"),
        ("Training/the-test", "Valid/train", "test/train"),
        ("latest", "dev", "test_sft"),
    ],
)
def test_names_give_roles_in_every_format(data, names, suffix):
    parts = [1, 2, 3], [4, 5], [6]
    files = {f"{name}.{suffix}": WRITERS[suffix](part) for name, part in zip(names, parts, strict=True)}
    write(data, files | {"README.md": "# Data", "dataset_info.json": "{}", ".git/train.txt": "x", "LICENSE.txt": "x"})
    _, train, val = cut(data, **({"sample": "line"} if suffix == "txt" else {}))
    found = [[int(np.ravel([*row.values()])[0]) for row in rows] for rows in (train, val)]
    assert found == [[1, 2, 3], [4, 5]]


@pytest.mark.parametrize(
    ("files", "options", "expected"),
    [
        (("train.txt", "unsupervised.txt"), {}, "whether unsupervised.txt is for training"),
        (("train_val.txt",), {}, "says both train and val"),
        (("test.txt", "val.txt"), {}, "has no training data"),
        (("a.txt", "b.jsonl"), {}, "several formats"),
        (("a.csv",), {}, "no data in a known format"),
        (("a.txt",), {"exclude": ["b*"]}, "--exclude 'b*' matches nothing"),
        (("a.txt",), {"sequence": 8}, "--sequence is for tokens"),
        (("a.txt", "val.txt"), {"holdout": 0.1}, "nothing has to be held out"),
        (("a.txt",), {}, "only one sample"),
    ],
)
def test_an_ambiguous_folder_is_refused(data, files, options, expected):
    assert expected in refusal(write(data, dict.fromkeys(files, "words")), **options)


def test_options_settle_what_is_ambiguous(data):
    write(data, {"wiki.train.raw": "a", "wiki.valid.raw": "b", "old/wiki.train.raw": "c", "x.jsonl": "{}"})
    (data / "again").symlink_to(data)
    _, train, val = cut(data, format="text", exclude=["old/"])
    assert (texts(train), texts(val)) == (["a"], ["b"])


@pytest.mark.parametrize(("holdout", "held"), [(None, 100), (0.3, 600)])
def test_a_share_is_held_out_whatever_the_order_of_the_rows(data, holdout, held):
    index, train, val = cut(write(data, {"a.jsonl": jsonl(chats(range(2000)))}), holdout=holdout, shard_bytes=9000)
    assert sorted(train + val, key=lambda row: row["id"]) == chats(range(2000))
    assert len(val) == pytest.approx(held, abs=1)
    assert 0.3 < sum(row["id"] % 2 for row in val) / held < 0.7
    assert index == cut(data, holdout=holdout, shard_bytes=9000)[0]


# --- sizes ---------------------------------------------------------------------------------------
def test_large_files_are_cut_and_small_ones_joined(data):
    values = np.arange(300_000, dtype=np.uint16)
    small = {f"train/b{number:03}.bin": part for number, part in enumerate(np.split(values[200_000:], 500))}
    write(data, {"train/a.bin": values[:200_000], "val.bin": values[:600], **small})
    index, train, val = cut(data, dtype="uint16", sequence=257)
    assert tokens(train) == values[: 300_000 // 257 * 257].reshape(-1, 257).tolist()
    assert tokens(val) == values[:514].reshape(2, 257).tolist()
    assert [index.shards[place].samples for place in index.places("train")] == [127] * 9 + [24]


@pytest.mark.parametrize("keep_order", [True, False])
def test_memory_does_not_grow_with_the_file(data, keep_order, monkeypatch):
    monkeypatch.setattr(sample_mixing, "MEMORY_BYTES", 6 << 20)
    with (data / "a.bin").open("wb") as file:
        file.truncate(300 << 20)
    cutter = ShardCutter(data, ShardingOptions(dtype="uint16", sequence=1024, keep_order=keep_order))
    tracemalloc.start()
    index = cutter.cut(lambda *_: None)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < (16 if keep_order else 32) << 20
    assert index.bytes == cutter.read_bytes == 300 << 20
    assert 256 <= len(index.shards) <= 512


# --- mixing --------------------------------------------------------------------------------------
def numbers_in(rows) -> list[int]:
    return [int(np.ravel([*row.values()])[0]) for row in rows]


@pytest.fixture
def little_memory(monkeypatch, tmp_path) -> Path:
    """Have a few thousand samples dealt into buckets several times; return the folder of these."""
    monkeypatch.setattr(sample_mixing, "MEMORY_BYTES", 40_000)
    monkeypatch.setattr(sample_mixing, "BUCKETS", 4)
    (folder := tmp_path / "buckets").mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    return folder


def open_files_in(folder: Path) -> list[Path]:
    return [path for path in Path("/proc/self/fd").iterdir() if os.path.realpath(path).startswith(str(folder))]


def write_groups(folder: Path, suffix: str) -> dict:
    """Write six files of 1,000 consecutive numbers, and return the options for them."""
    write(folder, {f"{at}.{suffix}": WRITERS[suffix](range(at * 1000, at * 1000 + 1000)) for at in range(6)})
    return {"sample": "line"} if suffix == "txt" else {}


@pytest.mark.parametrize("suffix", ["jsonl", "parquet", "txt", "npy"])
@pytest.mark.parametrize("fits", [True, False])
def test_each_shard_has_samples_of_all_files(data, suffix, fits, request):
    if not fits:
        request.getfixturevalue("little_memory")
    options = write_groups(data, suffix) | {"shard_bytes": 4000}
    index, train, val = cut(data, keep_order=False, **options)
    _, ordered_train, ordered_val = cut(data, **options)
    assert index == cut(data, keep_order=False, **options)[0]
    for mixed, ordered in ((numbers_in(train), ordered_train), (numbers_in(val), ordered_val)):
        assert sorted(mixed) == numbers_in(ordered)
        assert all(len({number // 1000 for number in part}) == 6 for part in np.split(np.array(mixed), 5))
        assert np.mean(np.diff(mixed) > 0) == pytest.approx(0.5, abs=0.06)
    for place in index.places("train")[:-1]:
        first, count = index.first_sample_ids()[place], index.shards[place].samples
        assert len({number // 1000 for number in numbers_in(train[first : first + count])}) == 6


@pytest.mark.usefixtures("little_memory")
def test_the_order_is_the_same_on_every_machine(data):
    write_groups(data, "npy")
    assert numbers_in(cut(data, keep_order=False)[1][:4]) == [2926, 4104, 1733, 2179]


def test_buckets_are_private_and_end_with_an_interrupted_push(data, little_memory):
    def interrupt(*_):
        assert {path.stat().st_mode & 0o777 for path in open_files_in(little_memory)} == {0o600}
        assert not [*little_memory.iterdir()]
        raise KeyboardInterrupt

    write_groups(data, "jsonl")
    with pytest.raises(KeyboardInterrupt):
        ShardCutter(data, ShardingOptions(shard_bytes=4000)).cut(interrupt)
    assert not open_files_in(little_memory)


def test_a_disk_without_room_for_mixing_is_named_with_the_remedy(data, little_memory, monkeypatch):
    write_groups(data, "npy")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1000, limits[1]))
    try:
        failed_write = refusal(data, keep_order=False)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    monkeypatch.setattr(sample_mixing, "FREE_BYTES_MIN", 1 << 60)
    for text in (failed_write, refusal(data, keep_order=False)):
        assert f"cannot mix the samples in {little_memory}" in text
        assert "--keep-order" in text
    assert not open_files_in(little_memory)
    assert len(cut(data, keep_order=True)[1]) == 5700


@pytest.mark.usefixtures("little_memory")
def test_parquet_files_of_different_schemas_are_mixed(data):
    rows = [
        {"n": 0, "x": 1, "note": None, "chat": [], "ids": [1]},
        {"x": 0.5, "n": 1, "note": "a", "chat": [{"role": "user", "name": None}], "ids": [0.5]},
        {"n": 2, "x": True, "note": "b", "chat": [{"role": "tool", "name": "c"}], "ids": None},
    ]
    files = {f"train-{row['n']}.parquet": pa.Table.from_pylist([row] * 400) for row in rows}
    write(data, files | {"val.parquet": files["train-1.parquet"]})
    index, train, _ = cut(data, keep_order=False)
    assert len(index.places("train")) <= 3
    assert {row["n"] for row in train[:30]} == {0, 1, 2}
    assert sorted(train, key=lambda row: row["n"]) == [
        row | {"note": row["note"] or ""} for row in rows for _ in range(400)
    ]
    write(data, {"train-3.parquet": pa.Table.from_pylist([rows[1] | {"chat": [{"from": "a", "name": "b"}]}] * 400)})
    assert "column 'chat' have different types or keys" in refusal(data, keep_order=False)


# --- text ----------------------------------------------------------------------------------------
@pytest.mark.parametrize("separator", ["\n\n", "\n", " ", ""])
def test_passages_add_up_to_the_text_and_end_where_it_pauses(data, separator):
    random = Random(1)
    text = "".join("é" * random.randint(1, 40) + "." + separator for _ in range(300))
    _, train, _ = cut(write(data, {"train.txt": text, "val.txt": "x"}), passage_chars=100)
    assert "".join(texts(train)) == text
    assert all(50 <= len(passage) <= 100 and passage.endswith(separator) for passage in texts(train)[:-1])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize(
    ("sample", "expected"),
    [
        ("passage", ["a\n ü\u2028b\n \n\nc", "d\n"]),
        ("file", ["a\n ü\u2028b\n \n\nc", "d\n"]),
        ("paragraph", ["a\n ü\u2028b", "c", "d"]),
        ("line", ["a", " ü\u2028b", "c", "d"]),
    ],
)
def test_a_sample_of_text_is_what_the_user_says(data, sample, expected, encoding):
    files = {"train/1.txt": "a\r\n ü\u2028b\r\n \r\n\r\nc", "train/2.txt": "d\n", "train/3.txt": "\n", "val.txt": "e"}
    write(data, {name: text.encode(encoding) for name, text in files.items()})
    assert texts(cut(data, sample=sample)[1]) == expected


def test_a_word_in_a_documents_title_is_no_role(data):
    write(data, {"the-great-train-robbery.txt": "a", "a-test-of-time.txt": "b", "other.txt": "c", "test.txt": "d"})
    _, train, val = cut(data, sample="file")
    assert sorted(texts(train + val)) == ["a", "b", "c"]


# --- rows ----------------------------------------------------------------------------------------
ROWS = chats(range(50))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("train.json", json.dumps(ROWS, indent=2)),
        ("train.ndjson", "\ufeff" + jsonl(ROWS).replace("\n", "\r\n\r\n")),
        ("train.json.gz", gzip.compress(jsonl(ROWS[:9]).encode()) + gzip.compress(jsonl(ROWS[9:]).encode())),
        (
            "train.jsonl.zst",
            zstandard.compress(jsonl(ROWS[:9]).encode()) + zstandard.compress(jsonl(ROWS[9:]).encode()),
        ),
    ],
    ids=lambda value: value if len(value) < 20 else "",
)
def test_json_is_read_in_its_usual_forms(data, name, content):
    assert cut(write(data, {name: content, "val.jsonl": jsonl(chats([99]))}))[1] == ROWS


def test_a_column_has_one_type_in_all_shards(data):
    rows = [{"gap": 1, "mixed": 1, "flag": True, "note": "a"}, {"mixed": 0.5, "flag": False, "note": None}]
    index, train, _ = cut(write(data, {"train.jsonl": jsonl(rows), "val.jsonl": jsonl(rows)}), shard_bytes=10)
    assert [column.kind for column in index.columns] == ["number", "number", "boolean", "text"]
    assert math.isnan(train[1].pop("gap"))
    assert train == [rows[0], rows[1] | {"note": ""}]
    (cutter := ShardCutter(data, ShardingOptions())).cut(lambda *_: None)
    assert cutter.notes == [f"{name!r} has no value in 2 of the 4 rows" for name in ("gap", "note")]


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_the_index_names_the_columns_whose_long_numbers_float32_would_round(data, suffix):
    rows = [
        {"Wagon": 1, "debt": None, "small": 2**24, "even": 2**40, "x": 0.1, "at": 1_767_225_600.25},
        {"Wagon": 2**63 - 1, "debt": -(2**24) - 1, "small": None, "even": -(2**63), "x": 12_345_678.9, "at": 0.5},
    ]
    write(data, {f"a.{suffix}": jsonl(rows) if suffix == "jsonl" else pa.Table.from_pylist(rows)})
    index = ShardCutter(data, ShardingOptions()).cut(lambda *_: None)
    assert [column.name for column in index.columns if column.needs_type] == ["Wagon", "debt", "at"]


def test_many_columns_take_about_as_much_room_as_few(data):
    sizes = []
    for count in (8, 400):
        columns = np.random.default_rng(1).random((count, 200_000 // count))
        write(data, {"a.parquet": pa.table({f"c{at}": column for at, column in enumerate(columns)})})
        sizes.append(ShardCutter(data, ShardingOptions()).cut(lambda *_: None).bytes)
    assert sizes[1] < 1.5 * sizes[0]


def test_wide_rows_are_mixed_in_few_pieces_because_each_costs_time_for_every_column(data, monkeypatch):
    monkeypatch.setattr(sample_mixing, "MEMORY_BYTES", 2 << 20)
    spilled_rows, spill = [], ParquetFormat.spill

    def count_rows(self, samples):
        spilled_rows.append(samples.num_rows)
        return spill(self, samples)

    monkeypatch.setattr(ParquetFormat, "spill", count_rows)
    write(data, {"a.parquet": pa.table({f"c{at}": np.arange(512) for at in range(1100)})})
    index = ShardCutter(data, ShardingOptions()).cut(lambda *_: None)
    assert sum(spilled_rows) == index.samples("train") == 512 - index.samples("val")
    assert len(spilled_rows) <= 16


def write_chats(data, suffix, column, turns):
    rows = [{column: [{"role": "user", "content": "Hi", "tool_calls": None}, turn]} for turn in turns]
    write(data, {f"a.{suffix}": jsonl(rows) if suffix == "jsonl" else pa.Table.from_pylist(rows)})


@pytest.mark.parametrize(("suffix", "place"), [("jsonl", "line 300"), ("parquet", "row 300")])
@pytest.mark.parametrize(
    ("column", "turn", "why"),
    [
        ("messages", {"role": "USER", "content": "Hi"}, "has the role 'USER' instead of 'user'"),
        ("dialog", {"role": "Assistant ", "content": "Hi"}, "has the role 'Assistant ' instead of 'assistant'"),
        ("messages", {"role": "assistant", "text": "Hi"}, "has no content"),
        ("messages", {"role": "user:", "content": "Hi"}, "has the role 'user:' instead of 'user'"),
        ("messages", {"content": "Hi"}, "has no role"),
    ],
)
def test_a_chat_with_a_misspelt_role_or_without_content_is_refused(data, suffix, place, column, turn, why):
    write_chats(data, suffix, column, [{"role": "assistant", "content": ""}] * 299 + [turn])
    assert f"a.{suffix} {place} has a chat with a mistake in {column!r}; message 2 {why}" in refusal(data)


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_calls_of_tools_further_roles_and_other_lists_with_roles_are_taken(data, suffix):
    turns = [{"role": "assistant", "tool_calls": [{"id": "1"}]}, {"role": "ipython", "content": "7"}]
    write_chats(data, suffix, "messages", turns)
    assert cut(data)[0].samples("train") == 1
    rows = [{"members": [{"role": "USER", "name": "Ann"}]}] * 2
    write(data, {f"a.{suffix}": jsonl(rows) if suffix == "jsonl" else pa.Table.from_pylist(rows)})
    assert cut(data)[0].samples("train") == 1


def test_the_index_that_pandas_has_stored_is_left_out_unless_it_has_a_name(data):
    shuffled = pd.DataFrame({"id": range(200), "age": 30}).sample(frac=1, random_state=0)
    for table in (shuffled, shuffled.set_index("id", append=True)):
        write(data, {"a.parquet": pa.Table.from_pandas(table)})
        assert {column.name for column in cut(data)[0].columns} == {"id", "age"}


def test_spark_s_times_are_exact_beyond_the_range_of_nanoseconds(data):
    table = pa.table({"until" * 30: [datetime(9999, 12, 31, 1, 2, 3, 456789, UTC)] * 200, "id": range(200)})
    data.mkdir(exist_ok=True)
    pq.write_table(table, data / "a.parquet", use_deprecated_int96_timestamps=True, store_schema=False)
    assert {row["until" * 30] for row in cut(data)[1]} == {"9999-12-31T01:02:03.456789"}


@pytest.mark.parametrize("keep_order", [True, False])
def test_parquet_files_may_differ_in_how_they_store_a_column(data, keep_order):
    def table(numbers, integers, text, lists):
        columns = {
            "id": pa.array(numbers, integers),
            "kind": text(pa.array([f"k{number % 3}" for number in numbers])),
            "input_ids": pa.array([[number, 7] for number in numbers], lists),
            "messages": [row["messages"] for row in chats(numbers)],
            "day": [date(2024, 2, 1)] * len(numbers),
            "image": [{"bytes": b"\xff\0", "path": None}] * len(numbers),
        }
        return pa.table(columns)

    tables = {
        "train-0.parquet": table(range(700), pa.int16(), pa.Array.dictionary_encode, pa.list_(pa.int32())),
        "train-1.parquet": table(range(700, 900), pa.uint64(), lambda texts: texts, pa.large_list(pa.int64())),
        "validation.parquet": table(range(5), pa.int64(), lambda texts: texts, pa.list_(pa.int8(), 2)),
    }
    index, train, val = cut(write(data, tables), shard_bytes=20_000, keep_order=keep_order)
    if not keep_order:
        train, val = (sorted(rows, key=lambda row: row["id"]) for rows in (train, val))
    assert train + val == [row | {"day": "2024-02-01"} for found in tables.values() for row in found.to_pylist()]
    assert len(index.shards) > 4


@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_only_the_named_columns_have_to_match(data, suffix):
    parts = {"train": [{"text": "a", "id": 1}], "val": [{"text": "b", "id": "x"}]}
    as_file = jsonl if suffix == "jsonl" else pa.Table.from_pylist
    write(data, {f"{name}.{suffix}": as_file(rows) for name, rows in parts.items()})
    assert f"its 'id' is a number, and in val.{suffix}" in refusal(data)
    assert cut(data, columns=["text"])[1] == [{"text": "a"}]
    assert "no column 'txet'" in refusal(data, columns=["text", "txet"])


# --- tokens --------------------------------------------------------------------------------------
VALUES = np.arange(24) * 2001


@pytest.mark.parametrize(
    ("name", "content", "options"),
    [
        ("bin", VALUES.astype("<u4"), {"dtype": "uint32", "sequence": 4}),
        ("bin", VALUES.astype("<i8"), {"dtype": "int64", "sequence": 4}),
        ("bin", llm_c(VALUES.astype(np.uint16)), {"sequence": 4}),
        ("bin", llm_c(VALUES.astype(np.uint32)), {"sequence": 4}),
        ("npy", VALUES.astype(np.uint16), {"sequence": 4}),
        ("npy", VALUES.astype(">u2"), {"sequence": 4}),
        ("npy", VALUES.astype(">i4").reshape(6, 4), {}),
        ("npy", VALUES.reshape(6, 4), {"sequence": 4}),
    ],
    ids=lambda _: "",
)
def test_tokens_are_read_in_their_usual_forms(data, name, content, options):
    _, train, val = cut(write(data, {f"train.{name}": content, f"val.{name}": content}), **options)
    assert tokens(train) == tokens(val) == VALUES.reshape(6, 4).tolist()


def test_tokens_of_32_bits_are_not_read_as_16_unless_a_header_says_so(data):
    wide = np.arange(5000, dtype=np.uint32)
    assert "give --dtype uint32" in refusal(write(data, {"a.bin": wide}), dtype="uint16", sequence=8)
    for content in (wide.astype(np.uint16), llm_c(wide.view(np.uint16))):
        assert cut(write(data, {"a.bin": content}), dtype="uint16", sequence=8)[1]


# --- damage --------------------------------------------------------------------------------------
GOOD = '{"text": "a"}\n'
LONG = jsonl(chats(range(3000))).encode()
BIN = {"dtype": "uint16", "sequence": 4}


@pytest.mark.parametrize(
    ("files", "options", "expected"),
    [
        ({"a.jsonl": GOOD + "\n" + '{"text": "cut'}, {}, "a.jsonl line 3 is not valid JSON"),
        ({"a.jsonl": GOOD + '{"text": "\\ud83d"}'}, {}, "a.jsonl line 2 is not valid JSON"),
        ({"a.jsonl": GOOD + "7"}, {}, "a.jsonl line 2 is not a JSON object"),
        ({"a.json": '[\n{"a": 1},\n{"a" 2}]'}, {}, "a.json line 3 is not valid JSON"),
        ({"a.jsonl": GOOD + '{"text": ["a"]}'}, {}, "a.jsonl line 2 does not match"),
        ({"a.jsonl": GOOD + '{"Text": "a"}'}, {}, "there is also 'text'"),
        ({"a.jsonl": GOOD, "b.jsonl": '{"content": "a"}'}, {}, "b.jsonl lacks the column 'text'"),
        ({"a.jsonl": GOOD, "b.jsonl": '{"text": "a", "id": 1}'}, {}, "a.jsonl lacks the column 'id'"),
        ({"a.jsonl.gz": gzip.compress(LONG)[:-900]}, {}, "a.jsonl.gz is damaged at or after line"),
        ({"a.jsonl.zst": zstandard.compress(LONG)[:-9]}, {}, "a.jsonl.zst is damaged at or after line"),
        ({"a.txt": b"one\ntwo\nK\xf6ln\n"}, {}, "a.txt line 3 has a character"),
        ({"a.txt": "x" * 99 + "\n\0\0"}, {}, "a.txt line 2 is no text"),
        ({"a.parquet": "version https://git-lfs.github.com/spec/v1\n"}, {}, "git lfs pull"),
        ({"a.parquet": b"PAR1" + bytes(99)}, {}, "cannot read a.parquet"),
        ({"a.parquet": pa.table({"a": [1]}), "b.parquet": pa.table({"b": [1]})}, {}, "b.parquet lacks the column 'a'"),
        ({"a.parquet": pa.table({"a": pa.array([1, 2**63], pa.uint64())})}, {}, "a.parquet"),
        ({"a.bin": bytes(64)}, {"sequence": 4}, "give --dtype"),
        ({"a.bin": bytes(64)}, {"dtype": "uint16"}, "give --sequence"),
        ({"a.bin": bytes(65)}, BIN, "a.bin is cut off"),
        ({"a.bin": VALUES.astype(np.uint16)}, BIN | {"dtype": "uint32"}, "at position 0, which is no token"),
        ({"a.bin": llm_c(VALUES.astype(np.uint16), 99)}, BIN, "promises 99 tokens, and it has 24"),
        ({"a.bin": llm_c(VALUES.astype(np.uint32))}, BIN, "holds uint32, and not uint16"),
        ({"a.bin": bytes(64), "val.bin": bytes(6)}, BIN, "no sample for validation in val.bin"),
        ({"a.npy": np.array([[1, 2], [3, -100]])}, {}, "-100 at position 3"),
        ({"a.npy": np.ones((4, 4), np.float32)}, {}, "a.npy holds no tokens"),
        ({"a.npy": np.asfortranarray(VALUES.reshape(6, 4))}, {}, "stored by column"),
        ({"a.npy": VALUES.reshape(6, 4), "b.npy": VALUES.reshape(4, 6)}, {}, "b.npy does not match a.npy"),
        ({"a.npy": VALUES.reshape(6, 4)}, {"sequence": 3}, "rows of 4 tokens, and not 3"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_damaged_or_inconsistent_input_is_named(data, files, options, expected):
    assert expected in refusal(write(data, files), **options)


def test_a_shard_that_is_not_what_its_index_says_is_refused(data):
    index, *_ = cut(write(data, {"train.jsonl": GOOD * 3, "val.jsonl": GOOD}))
    with (data.parent / "shards" / index.shards[1].digest.hex()).open("rb") as file, pytest.raises(DatasetUnreadable):
        ShardReader(file, index, 0)
