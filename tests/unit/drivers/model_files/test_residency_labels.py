"""A file's residency label changes nothing for the programs that load it."""

from io import BytesIO
from pathlib import Path

import numpy as np
import onnx
import pytest
from safetensors import safe_open
from safetensors.numpy import load, save_file

from agent.drivers.model_files.file_parts import FileOfParts, FilePart
from agent.drivers.model_files.residency_labels import (
    label_graph,
    label_tensors,
    read_graph_label,
    read_tensors_label,
    whole_file,
)
from agent.logic.training.parameter_header import header_of

DOUBLE = Path(__file__).parents[4] / "examples/double.onnx"


def test_a_labelled_graph_is_the_same_model():
    labelled = label_graph(DOUBLE, ("DE", "EU"))
    content = labelled.open().read()
    assert (read_graph_label(content), len(content)) == (("DE", "EU"), labelled.size)
    assert read_graph_label(DOUBLE.read_bytes()) == ()
    model = onnx.load_from_string(content)
    assert model.graph == onnx.load(DOUBLE).graph
    assert {entry.key: entry.value for entry in model.metadata_props}["atoll.residency"] == "DE,EU"


def test_labelled_tensors_keep_their_values_and_metadata(tmp_path):
    save_file({"weight": np.arange(6, dtype=np.uint16)}, path := tmp_path / "a", {"format": "pt"})
    content = label_tensors(whole_file(path), ["DE"], format="other", origin="b").open().read()
    assert (read_tensors_label(BytesIO(content)), load(content)["weight"].tolist()) == (("DE",), [*range(6)])
    path.write_bytes(content)
    assert safe_open(path, "numpy").metadata() == {"format": "pt", "origin": "b", "atoll.residency": "DE"}


def test_a_file_of_parts_is_labelled(tmp_path):
    (path := tmp_path / "a").write_bytes(np.float32([1, 2]).tobytes())
    tied = FileOfParts(header_of("code/1", {"a": (2,), "b": (2,)})[0], [FilePart(path, 0, 8)] * 2)
    assert load(label_tensors(tied, ["DE"]).open().read())["b"].tolist() == [1, 2]


@pytest.mark.parametrize("header", [b"", b"[]", b"7", b'{"__metadata__": 7}', b"\xff", b"[" * 100_000])
def test_other_files_have_no_label(header):
    content = len(header).to_bytes(8, "little") + header
    assert read_tensors_label(BytesIO(content)) == read_graph_label(content) == ()
