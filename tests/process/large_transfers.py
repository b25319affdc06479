"""Models of any size, and what can be seen of their transfer from outside a site."""

import contextlib
import os
from pathlib import Path

import onnx
import psutil
from daemon_cluster import Daemon
from onnx import TensorProto, helper

from agent.drivers.transfer.transfer_process import MODULE

MIB = 1 << 20


def write_large_model(folder: Path, mib: int) -> Path:
    """Return a model that looks up bytes in a random table, which is the file ``model.data`` beside it."""
    folder.mkdir()
    with (folder / "model.data").open("wb") as data:
        for _ in range(mib):
            data.write(os.urandom(MIB))
    table = TensorProto(name="table", data_type=TensorProto.UINT8, dims=[mib * MIB], data_location=TensorProto.EXTERNAL)
    for key, value in (("location", "model.data"), ("offset", "0"), ("length", str(mib * MIB))):
        table.external_data.add(key=key, value=value)
    graph = helper.make_graph(
        [helper.make_node("Gather", ["table", "x"], ["y"])],
        "table",
        [helper.make_tensor_value_info("x", TensorProto.INT64, ["n"])],
        [helper.make_tensor_value_info("y", TensorProto.UINT8, ["n"])],
        [table],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    (folder / "model.onnx").write_bytes(onnx.ModelProto.SerializeToString(model))
    return folder / "model.onnx"


def push(origin: Daemon, model: Path, *receivers: Daemon, more: tuple[str, ...] = ()) -> str:
    """Push without waiting; return the name of the table's blob."""
    before = set(origin.state_dir.glob("blobs/data/*"))
    words = ("--name", model.parent.name, "--version", "1", "--sites", ",".join(site.name for site in receivers))
    origin.cli("model", "push", str(model), *words, "--no-wait", "--no-check", *more, timeout_s=300)
    return max(set(origin.state_dir.glob("blobs/data/*")) - before, key=lambda path: path.stat().st_size).name


def blob_path(site: Daemon, blob: str) -> Path:
    return site.state_dir / "blobs/data" / blob


def stored_chunks(site: Daemon, blob: str) -> int:
    """The chunks of a partial blob; 0 if there is none."""
    with contextlib.suppress(FileNotFoundError):
        return int.from_bytes((site.state_dir / "blobs/partial" / f"{blob}.map").read_bytes()).bit_count()
    return 0


def transfer_processes(site: Daemon) -> list[psutil.Process]:
    found = []
    for child in site.children():
        with contextlib.suppress(psutil.Error):
            found += [child] * (MODULE in child.cmdline())
    return found


def count_streams(site: Daemon) -> int:
    """Streams that the site sends or receives now; each is a thread."""
    return sum(process.num_threads() - 1 for process in transfer_processes(site))
