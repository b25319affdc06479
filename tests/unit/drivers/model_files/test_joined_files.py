"""A graph and its weights in one file."""

import os
from contextlib import closing
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import numpy_helper, parser

from agent.drivers.model_files.joined_files import MAGIC, append_graph, split
from agent.foundation.errors import Malformed
from agent.logic.distribution.manifest import digest_of_data
from agent.workers.runtime.model_files import Source
from agent.workers.runtime.session import ModelSession

GRAPH = '<ir_version: 8, opset_import: ["": 17]> m (float[n, 300] x) => (float[n, 300] y) { y = Add(x, w) }'


def test_a_worker_runs_a_joined_file(tmp_path: Path) -> None:
    model, weights = parser.parse_model(GRAPH), np.arange(300, dtype=np.float32)
    model.graph.initializer.append(numpy_helper.from_array(weights, "w"))
    onnx.save(model, tmp_path / "m.onnx", save_as_external_data=True, location="m.data")
    graph, path = (tmp_path / "m.onnx").read_bytes(), tmp_path / "m.data"
    append_graph(path, graph)
    assert [*map(bytes, split(path.read_bytes()))] == [graph, weights.tobytes()]

    def source(digest: bytes) -> closing[Source]:
        return closing(Source(os.open(path, os.O_RDONLY), digest, "m", "1", "here", ()))

    with source(digest_of_data(path.read_bytes())) as one, one.mapped_weights() as mapped:
        session = ModelSession(one.read(), "m", "1", (), weights=mapped)
    assert (session.run_plain({"x": np.ones((1, 300), np.float32)})[0] == weights + 1).all()
    with source(bytes(32)) as one, pytest.raises(Malformed, match="digest"):
        one.read()


def test_another_file_is_a_graph_and_a_wrong_footer_is_refused() -> None:
    assert split(b"graph") == (b"graph", None)
    with pytest.raises(Malformed):
        split(b"graph" + (6).to_bytes(8, "little") + MAGIC)
