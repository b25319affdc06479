"""Bounds what the control process imports at its start, which is nine tenths of an idle one's memory.

Before raising a limit, put the code into a worker, or import it when its feature is first used.
"""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

OWN_MODULES_MAX = 660
"""A module takes about 50 kB."""
OTHER_MODULES_MAX = 475
LIBRARIES = {
    *("cryptography", "iso3166", "msgpack", "orjson", "packaging", "psutil", "typing_extensions"),
    *("aiohttp", "aiohappyeyeballs", "aiosignal", "attr", "frozenlist", "idna", "multidict", "propcache", "yarl"),
    *("aiodns", "backports", "brotli", "cffi", "pycares"),  # aiohttp takes these where they are installed
    *("sqlite_utils", "click", "dateutil", "pluggy", "six", "sqlite_fts4"),
    *("zeroconf", "ifaddr"),
}
LIST = """
import sys
before = set(sys.modules)
import agent.daemon.run
print(*(name for name, module in sys.modules.items() if name not in before and vars(module).get("__file__")))
"""


@pytest.fixture(scope="module")
def modules() -> list[str]:
    return subprocess.check_output([sys.executable, "-c", LIST], text=True, cwd=Path(__file__).parents[2]).split()


def test_the_control_process_imports_only_the_listed_libraries(modules) -> None:
    packages = {name.partition(".")[0] for name in modules if not name.startswith("_")}
    assert packages - sys.stdlib_module_names - LIBRARIES == {"agent"}


def test_the_number_of_modules_in_the_control_process_is_bounded(modules) -> None:
    own = [name for name in modules if name.startswith("agent.")]
    assert len(own) <= OWN_MODULES_MAX
    assert len(modules) - len(own) <= OTHER_MODULES_MAX
