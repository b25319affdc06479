import json
import os
from random import Random

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper

from agent.drivers.model_files import tensor_places as module
from agent.drivers.model_files.tensor_places import tensor_places
from tests.unit.tensor_files import FORMATS, as_external_onnx, as_gguf, as_onnx, onnx_model, weights

TENSORS = {
    "a": weights(1, 64),
    "b": weights(2, 32, np.float16),
    "c": np.arange(96, dtype=np.int8),
    "d": np.arange(8, dtype=np.int64),
}


def places(folder, content, graph=None):
    (folder / "file").write_bytes(content)
    (folder / "graph").write_bytes(graph or b"")
    with (folder / "file").open("rb") as file, (folder / "graph").open("rb") as first:
        return tensor_places(file.fileno(), first.fileno() if graph else None)


def contents(folder, content, graph=None):
    return {name: (content[at : at + length], width) for name, at, length, width in places(folder, content, graph)}


def expected(tensors):
    return {name: (tensor.tobytes(), tensor.itemsize) for name, tensor in tensors.items()}


@pytest.mark.parametrize("write", FORMATS)
def test_each_tensor_is_found_with_the_width_of_its_numbers(tmp_path, write):
    assert contents(tmp_path, *write(TENSORS)) == expected(TENSORS)


@pytest.mark.parametrize("write", FORMATS[:3])
def test_a_first_file_that_is_no_graph_of_it_changes_nothing(tmp_path, write):
    for first in (b'{"task": "fill-mask"}', as_gguf(TENSORS)[0], as_onnx(TENSORS)[0]):
        assert contents(tmp_path, write(TENSORS)[0], first) == expected(TENSORS)


def test_gguf_with_its_own_alignment_and_a_vocabulary_beyond_the_first_read(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "GGUF_HEADER_BYTES", (1000, 100_000))
    tensors = {"a": weights(1, 64), "b": weights(2, 128)}
    found = contents(tmp_path, *as_gguf(tensors, map(str, range(1000)), alignment=256))
    assert found.pop("tokenizer.ggml.tokens")[0].endswith(b"999")
    assert found == expected(tensors)


def test_gguf_with_too_many_entries_is_not_read(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "GGUF_ENTRIES_MAX", len(TENSORS))
    assert places(tmp_path, *as_gguf(TENSORS)) == []


def test_onnx_constants_and_lists_of_floats_are_tensors(tmp_path):
    model = onnx_model({})
    model.graph.node.append(helper.make_node("Constant", [], ["x"], value=numpy_helper.from_array(TENSORS["b"], "b")))
    model.graph.initializer.append(helper.make_tensor("a", TensorProto.FLOAT, [64], TENSORS["a"].tolist()))
    assert contents(tmp_path, model.SerializeToString()) == expected({name: TENSORS[name] for name in "ab"})


def test_external_data_without_a_length_ends_at_the_next_tensor(tmp_path):
    data, graph = as_external_onnx(TENSORS)
    assert contents(tmp_path, data, graph.replace(b"length", b"ignore")) == expected(TENSORS)


def test_safetensors_of_types_that_nothing_here_trains_in(tmp_path):
    header = json.dumps({"w": {"dtype": "F8_E4M3", "shape": [1 << 40], "data_offsets": [0, 1 << 40]}}).encode()
    assert places(tmp_path, len(header).to_bytes(8, "little") + header) == [("w", 8 + len(header), 1 << 40, 1)]


def test_the_numbers_of_an_onnx_file_are_not_read(tmp_path, monkeypatch):
    lengths, pread = [], os.pread
    monkeypatch.setattr(os, "pread", lambda file, length, at: lengths.append(length) or pread(file, length, at))
    assert len(places(tmp_path, *as_onnx({name: np.zeros(1 << 18, np.float32) for name in "abcd"}))) == 4
    assert sum(lengths) < 100_000


def test_a_graph_with_endless_fields_is_given_up(tmp_path, monkeypatch):
    monkeypatch.setattr(module, "ONNX_READS_MAX", 1000)
    content = as_onnx(TENSORS)[0]
    assert len(places(tmp_path, content)) == len(TENSORS)
    assert places(tmp_path, b"\x08\x01" * 1000 + content) == []


@pytest.mark.parametrize("write", FORMATS)
def test_damaged_files_raise_nothing(tmp_path, write):
    random, (content, graph) = Random(1), write(TENSORS)
    for _ in range(50):
        damaged = bytearray(graph or content)
        damaged[random.randrange(len(damaged))] = random.randrange(256)
        damaged = bytes(damaged[: random.choice((None, random.randrange(len(damaged))))])
        places(tmp_path, *((content, damaged) if graph else (damaged,)))
    assert places(tmp_path, b"") == places(tmp_path, random.randbytes(5000)) == []
