"""A model with a file of more than 16 GiB reaches another site and answers there, in little memory."""

import json
import os
import shutil
import urllib.request

import onnx
import psutil
import pytest
from daemon_cluster import ATOLL, that_met, wait_for
from large_transfers import MIB, blob_path, push, transfer_processes, write_large_model
from serving_faults import peak_bytes

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(1800)]

SIZE_MIB = 17 * 1024
TABLE_BYTES = 1 << 30
TABLE_STARTS = range(0, SIZE_MIB * MIB, TABLE_BYTES)
PEAK_MIB_MAX = 200
"""Of each process that handles the file; an idle one has up to 80."""


def start_without_preloading(site) -> None:
    """A fork of the tests' preloaded process would count PyTorch's memory as its own."""
    site.program = ATOLL


def divide_into_tables(path) -> None:
    """ONNX Runtime takes no tensor above 2 GiB. The model then looks each place up in every table."""
    model = onnx.load(path, load_external_data=False)
    graph = model.graph
    del graph.initializer[:], graph.node[:]
    for start in TABLE_STARTS:
        table = graph.initializer.add(name=f"table{start}", data_type=onnx.TensorProto.UINT8, dims=[TABLE_BYTES])
        table.data_location = onnx.TensorProto.EXTERNAL
        for key, value in (("location", "model.data"), ("offset", start), ("length", TABLE_BYTES)):
            table.external_data.add(key=key, value=str(value))
        graph.node.append(onnx.helper.make_node("Gather", [table.name, "x"], [f"row{start}"]))
    graph.node.append(onnx.helper.make_node("Concat", [f"row{start}" for start in TABLE_STARTS], ["y"], axis=0))
    graph.output[0].type.tensor_type.shape.dim[0].dim_param = "rows"
    path.write_bytes(model.SerializeToString())


def count_disk_bytes(site) -> int:
    return sum(path.stat().st_blocks * 512 for path in site.state_dir.rglob("*") if path.is_file())


def ask(site, places) -> list[int]:
    body = json.dumps({"inputs": [{"name": "x", "datatype": "INT64", "shape": [len(places)], "data": places}]})
    with urllib.request.urlopen(f"http://{site.http}/v2/models/huge/infer", body.encode(), timeout=60) as response:
        return json.load(response)["outputs"][0]["data"]


def test_a_file_of_17_gib_is_moved_and_served(tmp_path) -> None:
    assert shutil.disk_usage(tmp_path).free > 2.2 * SIZE_MIB * MIB, "this test needs 38 GiB of free disk space"
    assert psutil.virtual_memory().available > 1.1 * SIZE_MIB * MIB, "this test needs 19 GiB of free memory"
    model = write_large_model(tmp_path / "huge", SIZE_MIB)
    divide_into_tables(model)
    data, places = model.with_suffix(".data"), [0, 123_456_789, TABLE_BYTES - 1]
    with data.open("rb") as file:
        expected = [os.pread(file.fileno(), 1, start + place)[0] for start in TABLE_STARTS for place in places]
    with that_met({"hub": "DE", "tower": "DE"}, start_without_preloading) as sites:
        hub, tower = sites
        tower.stop()  # until the original is deleted, which saves a third of the disk space
        blob = push(hub, model, tower)
        data.unlink()
        tower.start().wait_ready()
        peaks = {}

        def has_arrived() -> bool:
            for site in sites:
                pids = {"control": site.process.pid, "gateway": site.pid_of("gateway")}
                for process in transfer_processes(site):
                    pids["transfer"] = process.pid
                peaks.update({(site.name, name): peak_bytes(pid) // MIB for name, pid in pids.items() if pid})
            return blob_path(tower, blob).exists()

        wait_for(has_arrived, 900, "the file has arrived", sites)
        wait_for(lambda: tower.model("huge", "1")["state"] in ("ready", "refused"), 600, "it is loaded", sites)
        assert tower.model("huge", "1")["state"] == "ready", tower.log()
        assert ask(tower, places) == expected
        has_arrived()
        print(f"peak memory, MiB: {peaks}")  # noqa: T201 - the figures for the manual
        assert len(peaks) == 6
        assert max(peaks.values()) < PEAK_MIB_MAX, peaks
        for site in sites:
            assert count_disk_bytes(site) < 1.01 * SIZE_MIB * MIB, "one copy"
