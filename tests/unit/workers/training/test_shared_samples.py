import hashlib
import math
import random
import weakref
from dataclasses import replace
from itertools import pairwise

import pytest
import torch

from agent.logic.bundles.code_bundle import Classes, CodeBundle
from agent.logic.datasets.index import encode_index
from agent.logic.training.shard_selection import INDEX_FILE
from agent.logic.training.trainer_messages import LocalData
from agent.wire.catalog_documents import Job
from agent.wire.training_work import Span
from agent.workers.data import shared_tables
from agent.workers.data.column_table import ColumnUnclear
from agent.workers.data.label_encoding import ClassUndeclared
from agent.workers.training.shared_samples import SharedData, shard_order
from tests.shard_files import numbered, write_shards

JOB = Job("a-00000001", "", "shared:corpus", (), 3, 1, 8, 0.1, 0, 1, 60.0, "", (), round_steps=10)
BUNDLE = CodeBundle("main.py", ())


def shared(folder, bundle=BUNDLE) -> SharedData:
    return SharedData(LocalData(str(folder), shuffle_key="job a"), bundle)


def numbers(table) -> list[int]:
    assert table["number"].tolist() == table.sample_ids.tolist()
    return table.sample_ids.tolist()


def split_mix(seed: int):
    """Steele, Lea and Flood's generator, in Python's own integers."""
    while True:
        mixed = seed = (seed + 0x9E3779B97F4A7C15) % 2**64
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB % 2**64
        yield mixed ^ mixed >> 31


def test_the_order_of_a_shard_needs_no_library_and_differs_by_job_epoch_and_shard() -> None:
    assert next(split_mix(0)) == 0xE220A8397B1DCDAF
    outputs = split_mix(int.from_bytes(hashlib.blake2b(b"job a/1/2", digest_size=8).digest(), "little"))
    keys = [next(outputs) for _ in range(500)]
    assert shard_order("job a", 1, 2, 500).tolist() == sorted(range(500), key=keys.__getitem__)
    others = [("job a", 1, 2), ("job b", 1, 2), ("job a", 0, 2), ("job a", 1, 3)]
    assert len({tuple(shard_order(*other, 500)) for other in others}) == len(others)


@pytest.mark.parametrize("seed", range(5))
def test_sites_and_their_processes_get_each_sample_of_an_epoch_once(seed, tmp_path) -> None:
    chance, sizes = random.Random(seed), [17, 1, 30]
    numbered(tmp_path, sizes, [4])
    spans = []
    for shard, size in enumerate(sizes):
        cuts = sorted({0, size, *(chance.randrange(size) for _ in range(3))})
        spans += [Span(1, shard, first, end - first) for first, end in pairwise(cuts)]
    chance.shuffle(spans)
    seen = []
    for site in range(2):
        processes, batch = chance.randint(1, 3), chance.randint(1, 9)
        for rank in range(processes):
            samples = shared(tmp_path).samples(spans[site::2])
            while (table := samples.take(batch, rank, processes)) is not None:
                assert table.is_training
                assert table.count <= math.ceil(batch / processes)
                seen += numbers(table)
            assert (samples.remaining, samples.used_spans()) == (0, tuple(spans[site::2]))
    assert sorted(seen) == [*range(sum(sizes))]


def test_only_the_samples_that_were_taken_are_used_and_the_epoch_is_that_of_the_next(tmp_path) -> None:
    numbered(tmp_path, [10, 10], [4])
    samples = shared(tmp_path).samples([Span(0, 1, 6, 4), Span(1, 0, 0, 10)])
    assert (samples.epoch, samples.used_spans()) == (0, ())
    samples.take(4)
    assert samples.epoch == 1
    samples.take(3)
    assert (samples.remaining, samples.used_spans()) == (7, (Span(0, 1, 6, 4), Span(1, 0, 0, 3)))


def test_one_shard_at_a_time_is_in_memory(tmp_path, monkeypatch) -> None:
    numbered(tmp_path, [5] * 6, [4])
    alive, read = weakref.WeakSet(), []

    class WatchedReader(shared_tables.ShardReader):
        def __init__(self, file, index, place) -> None:
            assert not alive
            super().__init__(file, index, place)
            alive.add(self)
            read.append(place)

    monkeypatch.setattr(shared_tables, "ShardReader", WatchedReader)
    samples = shared(tmp_path).samples([Span(0, shard, 0, 5) for shard in range(6)])
    while samples.take(3):
        pass
    assert read == [*range(6)]


def test_validation_takes_the_same_few_samples_from_all_over_the_dataset(tmp_path) -> None:
    numbered(tmp_path, [10], [300] * 8)
    stand_in, held = shared(tmp_path).fixed_tables(JOB)
    assert (
        numbers(stand_in) == numbers(held) == numbers(shared(tmp_path).fixed_tables(replace(JOB, id="b-00000002"))[1])
    )
    assert (stand_in.is_training, held.is_training, len({*numbers(held)})) == (False, False, 128)
    assert {(number - 10) // 300 for number in numbers(held)} == {0, 2, 4, 6}
    assert shared(tmp_path).fixed_tables(replace(JOB, round_steps=500))[1].count == 800


RECORDS = [
    {"Label": "cat", "id": 2**60 + 1, "x": 0.1, "code": " 007", "day": "1970-01-03", "chat": [{"role": "user"}]},
    {"Label": None, "id": 2, "x": None, "code": "7", "day": None, "chat": None},
    {"Label": "dog", "id": 3, "x": 3, "code": "NA", "day": "1970-01-01", "chat": []},
]
KINDS = {"Label": "text", "id": "integer", "x": "number", "code": "text", "day": "text", "chat": "nested"}


def held_out(tmp_path, **job):
    write_shards(tmp_path, [RECORDS], [RECORDS], **KINDS)
    return shared(tmp_path, replace(BUNDLE, **job)).fixed_tables(JOB)[1]


def test_texts_and_lists_stay_as_they_are_and_numbers_are_float32(tmp_path) -> None:
    table = held_out(tmp_path)
    assert table["code"] == [" 007", "7", "NA"]
    assert table["chat"] == [[{"role": "user"}], None, []]
    assert (table["id"].dtype, table["x"].dtype, table["x"].isnan().tolist()) == (torch.float32,) * 2 + ([0, 1, 0],)


def test_classes_and_types_apply_as_for_private_tables(tmp_path) -> None:
    types = (("id", "int64"), ("x", "float64"), ("day", "date"), ("chat", "text"))
    table = held_out(tmp_path, classes=(Classes("label", ("", "dog", "cat")),), types=types)
    assert table["label"].tolist() == [2, 0, 1]
    assert table["id"].tolist() == [2**60 + 1, 2, 3]
    assert table["x"].nan_to_num(-1).tolist() == [0.1, -1, 3]
    assert table["day"].nan_to_num(-1).tolist() == [2, -1, 0]
    assert table["chat"] == ['[{"role": "user"}]', "", "[]"]


def test_long_numbers_need_a_type_and_then_keep_all_digits(tmp_path) -> None:
    codes = [2**60 + 1, None, 7]
    index = write_shards(tmp_path, [[{"Code": 1}]], [[{"Code": code} for code in codes]], Code="number")
    index = replace(index, columns=(replace(index.columns[0], needs_type=True),))
    (tmp_path / INDEX_FILE).write_bytes(encode_index(index))

    def read(*types: tuple[str, str]) -> object:
        return shared_tables.SharedTables(tmp_path, replace(BUNDLE, types=types)).table([(1, range(3))])["code"]

    assert read(("code", "text")) == [str(2**60 + 1), "", "7"]
    for types in ((), (("code", "float64"),)):
        with pytest.raises(ColumnUnclear, match=r'set types = . code = "int64"'):
            read(*types)


@pytest.mark.parametrize(
    ("kind", "cells"), [("integer", [7, 2**24 + 1]), ("integer", [7, 2**60 + 1]), ("number", [None, 2**60 + 1])]
)
def test_only_an_old_job_rounds_long_numbers_that_the_push_has_not_marked(tmp_path, kind, cells) -> None:
    rows = [{"code": cell, "round": 2**30, "share": 0.1} for cell in cells]
    write_shards(tmp_path, [rows], [rows], code=kind, round="integer", share="number")
    data = LocalData(str(tmp_path), shuffle_key="job a")

    old, _ = SharedData(data, BUNDLE).fixed_tables(JOB)
    assert old["code"].tolist()[1] == cells[1] - 1
    new, _ = SharedData(data, BUNDLE, refuses_rounding=True).fixed_tables(JOB)
    assert new["round"].equal(old["round"])
    assert new["share"].equal(old["share"])
    with pytest.raises(ColumnUnclear, match=r'set types = . code = "int64"'):
        new["code"]


def test_a_cell_that_does_not_fit_is_named_by_its_sample(tmp_path) -> None:
    with pytest.raises(ClassUndeclared, match="sample 5 has 'dog' in column 'label'"):
        held_out(tmp_path, classes=(Classes("label", ("", "cat")),))
    with pytest.raises(ColumnUnclear, match="sample 4"):
        held_out(tmp_path, types=(("x", "int64"),))["x"]
