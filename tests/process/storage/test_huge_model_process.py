"""A model with a file of more than 16 GiB reaches another site and answers there, in little memory."""

import json
import os
import shutil
import urllib.request

import psutil
import pytest
from daemon_cluster import ATOLL, that_met, wait_for
from large_transfers import MIB, blob_path, push, transfer_processes, write_large_model
from serving_faults import peak_bytes

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.timeout(1800)]

SIZE_MIB = 17 * 1024
PEAK_MIB_MAX = 200
"""Of each process that handles the file; an idle one has up to 80."""


def start_without_preloading(site) -> None:
    """A fork of the tests' preloaded process would count PyTorch's memory as its own."""
    site.program = ATOLL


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
    data, places = model.with_suffix(".data"), [0, 2**32 + 1, 2**34 + 2, SIZE_MIB * MIB - 1]
    with data.open("rb") as file:
        expected = [os.pread(file.fileno(), 1, place)[0] for place in places]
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
        wait_for(lambda: tower.model("huge", "1").get("state") == "ready", 600, "the model is loaded", sites)
        assert ask(tower, places) == expected
        has_arrived()
        print(f"peak memory, MiB: {peaks}")  # noqa: T201 - the figures for the manual
        assert len(peaks) == 6
        assert max(peaks.values()) < PEAK_MIB_MAX, peaks
        for site in sites:
            assert count_disk_bytes(site) < 1.01 * SIZE_MIB * MIB, "one copy"
