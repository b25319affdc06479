"""Bounds what the control process imports at its start, which is nine tenths of an idle one's memory.

Before raising a limit, put the code into a worker, or import it when its feature is first used.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

EXTRA_MIB = 12 if sys.version_info >= (3, 14) else 0
"""How much more the same imports take than with the Python 3.11 of the Debian package."""
MEMORY_MIB_MAX = 68 + EXTRA_MIB
"""Of private memory after the imports with all features: about 66 with 3.11. A module of ours takes about 30 kB."""
START_MIB_MAX = 60 + EXTRA_MIB
"""The same without the features that load on demand: about 57."""
LIBRARIES = {
    *("cryptography", "iso3166", "msgpack", "msgspec", "orjson", "packaging", "psutil", "typing_extensions"),
    *("aiohttp", "aiohappyeyeballs", "aiosignal", "attr", "frozenlist", "idna", "multidict", "propcache", "yarl"),
    *("aiodns", "backports", "brotli", "cffi", "pycares"),  # aiohttp takes these where they are installed
    *("sqlite_utils", "click", "dateutil", "pluggy", "six", "sqlite_fts4"),
    *("zeroconf", "ifaddr"),
}
MEASURE = """
import ctypes, json, sys
PR_SET_THP_DISABLE = 41  # huge pages would round the figure up on some machines
ctypes.CDLL(None).prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0)
before = set(sys.modules)
import agent.daemon.run
import psutil
at_start = psutil.Process().memory_info()
import agent.drivers.mesh.mdns
from agent.daemon.upgrades.import_check import import_features
import_features()
modules = [name for name, module in sys.modules.items() if name not in before and vars(module).get("__file__")]
memory = psutil.Process().memory_info()
private = {"private_bytes": memory.rss - memory.shared, "start_bytes": at_start.rss - at_start.shared}
print(json.dumps({"modules": modules, **private}))
"""


@pytest.fixture(scope="module")
def imported():
    return json.loads(subprocess.check_output([sys.executable, "-c", MEASURE], cwd=Path(__file__).parents[2]))


def test_the_control_process_imports_only_the_listed_libraries(imported) -> None:
    packages = {name.partition(".")[0] for name in imported["modules"] if not name.startswith("_")}
    assert packages - sys.stdlib_module_names - LIBRARIES == {"agent"}


def test_the_memory_of_the_imports_of_the_control_process_is_bounded(imported) -> None:
    assert imported["private_bytes"] / 2**20 <= MEMORY_MIB_MAX
    assert imported["start_bytes"] / 2**20 <= START_MIB_MAX
