"""Counts what each process and ``atoll status`` load at their start, which decides their time and memory."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

MEASURE = """
import dataclasses, gc, importlib, json, sys
for name in sys.argv[1:]:
    importlib.import_module(name)
classes = {kind for kind in gc.get_objects() if type(kind) is type and dataclasses.is_dataclass(kind)}
names = {f"{kind.__module__}.{kind.__name__}" for kind in classes}
print(json.dumps([list(sys.modules), [name for name in names if name.startswith("agent.")]]))
"""
STARTS = {
    "control": (["agent.daemon.run"], {"zeroconf", "grpc"}, 160),
    "gateway": (
        ["agent.gateway.__main__"],
        {"grpc", "google.protobuf", "sqlite_utils", "agent.config", "agent.wire.mesh_calls"},
        110,
    ),
    "worker": (
        ["agent.workers.onnx.model_worker"],
        {"asyncio", "email", "psutil", "zipfile", "zoneinfo", "agent.wire.gateway_control_messages"},
        35,
    ),
    "status": (
        ["agent.cli.main", "agent.cli.cluster.status", "agent.config.read"],
        {"asyncio", "cryptography", "packaging", "agent.wire.mesh_calls"},
        25,
    ),
}
"""The modules of each start, some that it must not load, and the most dataclasses that it may define."""


@pytest.mark.parametrize(("modules", "unneeded", "dataclasses_max"), STARTS.values(), ids=STARTS)
def test_a_start_loads_only_what_it_needs(modules, unneeded, dataclasses_max):
    output = subprocess.check_output([sys.executable, "-c", MEASURE, *modules], cwd=Path(__file__).parents[2])
    loaded, defined = json.loads(output)
    assert not unneeded.intersection(loaded)
    assert len(defined) <= dataclasses_max, "a dataclass takes ten times as long to define as a Struct"
