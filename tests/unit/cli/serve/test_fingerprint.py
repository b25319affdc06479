import os
from pathlib import Path

import numpy as np
import onnx
import pytest
from onnx import helper, numpy_helper

from agent.cli.serve import fingerprint as module
from agent.cli.serve.fingerprint import fingerprint


def rewrite_in_place(file, content):
    """As ``cp -p`` or ``rsync -t`` may: the size and the time of modification stay."""
    before = file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        file.write_bytes(content)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("hashed_bytes_max", [0, 100])
def test_a_changed_file_in_a_folder_is_noticed(tmp_path, monkeypatch, hashed_bytes_max):
    monkeypatch.setattr(module, "HASHED_BYTES_MAX", hashed_bytes_max)
    (tmp_path / "parts").mkdir()
    (file := tmp_path / "parts/weights").write_bytes(b"old")
    before = fingerprint(tmp_path, {})
    (tmp_path / "__pycache__").mkdir()
    (tmp_path / "__pycache__/serve.pyc").touch()
    assert fingerprint(tmp_path, {}) == before
    rewrite_in_place(file, b"new")
    assert fingerprint(tmp_path, {}) not in ("", before)


def test_the_weights_beside_an_onnx_file_count_and_other_neighbours_do_not(tmp_path):
    graph = helper.make_graph([], "g", [], [], [numpy_helper.from_array(np.ones(1000, np.float32), "w")])
    onnx.save(helper.make_model(graph), tmp_path / "m.onnx", save_as_external_data=True, location="m.data")
    before = fingerprint(tmp_path / "m.onnx", {})
    (tmp_path / "notes.txt").touch()
    assert fingerprint(tmp_path / "m.onnx", {}) == before
    (tmp_path / "m.data").write_bytes(bytes(4000))
    assert fingerprint(tmp_path / "m.onnx", {}) not in ("", before)


def test_options_and_the_files_that_they_name_count(tmp_path):
    model = Path("hf:owner/name")
    (rows := tmp_path / "rows.csv").write_text("a\n1\n")
    options = [{}, {"precision": "int4"}, {"query_prefix": ""}, {"missing": 0}, {"rows": rows}]
    found = {fingerprint(model, given) for given in options}
    rows.write_text("a\n2\n")
    assert len({"", *found, fingerprint(model, {"rows": rows})}) == len(options) + 2
    assert fingerprint(model, {"precision": None, "as_is": False}) == fingerprint(model, {})


def test_what_cannot_be_compared_has_no_fingerprint(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert fingerprint(tmp_path / "pipe", {}) == ""
    assert fingerprint(tmp_path / "missing.onnx", {}) == ""
    assert fingerprint(Path("hf:owner/name"), {"rows": np.ones(3)}) == ""
