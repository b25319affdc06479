"""New versions of a model between real sites on slow links, measured at the interfaces of the receivers."""

import filecmp
import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import onnx
import pytest
from daemon_cluster import Daemon, running, scratch, wait_for
from mesh_network import NEEDS_NAMESPACES, Network, all_see_all, fleet, network, run, tool
from onnx import TensorProto, helper, numpy_helper

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), *NEEDS_NAMESPACES]

TABLES, NUMBERS = 8, 1 << 20
MODEL_BYTES = 4 * TABLES * NUMBERS
NOISE = np.random.default_rng(0).integers(0, 1 << 32, (TABLES, NUMBERS), np.uint32)
"""No compressor shrinks it."""


class Cluster:
    def __init__(self, net: Network, sites: list[Daemon]) -> None:
        self.net, self.sites = net, sites

    def push(self, origin: int, version: int, tables: np.ndarray, *receivers: int, first: int = 10) -> Path:
        """Return the pushed weights. ``first`` is the length of a tensor that moves all others."""
        named = {"first": NOISE[0, :first], **{f"table{number}": table for number, table in enumerate(tables)}}
        nodes = [helper.make_node("Gather", [name, "x"], [f"of {name}"]) for name in named]
        graph = helper.make_graph(
            [*nodes, helper.make_node("Concat", [node.output[0] for node in nodes], ["y"], axis=0)],
            "tables",
            [helper.make_tensor_value_info("x", TensorProto.INT64, ["n"])],
            [helper.make_tensor_value_info("y", TensorProto.UINT32, ["m"])],
            [numpy_helper.from_array(table, name) for name, table in named.items()],
        )
        site = self.sites[origin]
        (folder := site.folder / f"v{version}").mkdir()
        model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
        onnx.save(model, folder / "model.onnx", save_as_external_data=True, location="data", size_threshold=0)
        names = ",".join(self.sites[receiver].name for receiver in receivers)
        options = ("--name", "tables", "--version", str(version), "--sites", names, "--no-wait", "--no-check")
        site.cli("model", "push", str(folder / "model.onnx"), *options, "--yes")
        return folder / "data"

    def received(self, index: int) -> float:
        """In sizes of the model."""
        told = run(tool("ip"), "-n", self.net.space(index), "-s", "-j", "link", "show", "eth0")
        return json.loads(told)[0]["stats64"]["rx"]["bytes"] / MODEL_BYTES

    def stored(self, index: int, data: Path) -> Path:
        """Wait until the site has a blob with this content."""

        def find() -> Path | None:
            blobs = self.sites[index].state_dir.glob("blobs/data/*")
            return next((blob for blob in blobs if filecmp.cmp(blob, data, shallow=False)), None)

        return wait_for(find, 90, "the weights have arrived", self.sites)

    def travelled(self, origin: int, version: int, tables: np.ndarray, receiver: int, first: int = 10) -> float:
        before = self.received(receiver)
        self.stored(receiver, self.push(origin, version, tables, receiver, first=first))
        return self.received(receiver) - before


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    """All sites have version 1."""
    with scratch() as folder, network(3) as net:
        sites = fleet(folder, net, "[training]\nenabled = false\n")
        with running(*sites):
            all_see_all([site.wait_ready() for site in sites])
            made = Cluster(net, sites)
            data = made.push(0, 1, NOISE, 1, 2)
            for index in range(3):
                made.stored(index, data)
                shaping = ("tbf", "rate", "80mbit", "burst", "128k", "latency", "50ms")
                run(tool("tc"), "-n", net.bridge, "qdisc", "add", "dev", f"p{index}", "root", *shaping)
            yield made


def trained(seed: int) -> np.ndarray:
    """Each number has moved by up to 7 steps, which takes 4 of its 32 bits."""
    return NOISE + np.random.default_rng(seed).integers(-7, 8, NOISE.shape).astype(np.uint32)


def test_tensors_that_have_only_moved_do_not_travel(cluster: Cluster) -> None:
    assert cluster.travelled(0, 2, NOISE[::-1], 1, first=11) < 0.03


def test_changed_tensors_travel_as_differences_and_are_passed_on_in_the_same_way(cluster: Cluster) -> None:
    origin, _, last = cluster.sites
    last.stop()
    before, data = cluster.received(1), cluster.push(0, 3, trained(3), 1, 2, first=12)
    cluster.stored(1, data)
    assert cluster.received(1) - before < 0.25
    origin.stop()
    before = cluster.received(2)
    last.start()
    cluster.stored(2, data)
    assert cluster.received(2) - before < 0.25
    origin.start().wait_ready()
    all_see_all(cluster.sites)


def damage_unnoticed(site: Daemon, shift: int) -> None:
    """Change bytes of all blobs as a failing disk does. A site verifies a file at once if its time has changed."""
    site.process.send_signal(signal.SIGSTOP)
    try:
        for blob in site.state_dir.glob("blobs/data/*"):
            before = blob.stat()
            with blob.open("r+b") as file:
                # Nearly all of it: on a busy machine coding does not pay, and only a few chunks are coded for a trial.
                for at in range(MODEL_BYTES // 32, before.st_size, 100_000):
                    file.seek(at + shift)
                    file.write(b"damage")
            os.utime(blob, ns=(before.st_atime_ns, before.st_mtime_ns))
    finally:
        site.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize(("version", "damaged"), [(4, 1), (5, 0)])
def test_a_damaged_base_at_either_end_costs_only_bytes(cluster: Cluster, version: int, damaged: int) -> None:
    receiver = cluster.sites[1]
    # A site that is still loading the base would find the damage, and then not use the base.
    wait_for(lambda: receiver.model("tables", str(version - 1))["state"] == "ready", 90, "the base is loaded")
    logged = len(receiver.log())
    damage_unnoticed(cluster.sites[damaged], shift=version * 16)
    cluster.travelled(0, version, trained(version), 1)
    assert "the rest comes without coding" in receiver.log()[logged:]
    assert "could not be fetched" not in receiver.log()[logged:]
