"""Unit tests neither sleep in real time nor measure it; ``tests/unit/virtual_time.py`` has what they use instead."""

import re
from pathlib import Path

import pytest

UNIT = Path(__file__).parents[1] / "unit"
STRING = re.compile(r'(?s:""".*?""")|"[^"\n]*"')
"""Strings hold the programs of child processes, which may sleep until they are killed."""
REAL_TIME = re.compile(
    r"\btime\.(?:sleep|perf_counter)|from time import|threading\.Timer\(|Event\(\)\.wait\(\w"
    r"|\.(?:wait|join|acquire|get)\((?:timeout=)?0\.\d"
)
OWN_LOOP = re.compile(r"\b(?:asyncio|uvloop)\.(?:run|Runner)\(")
LOOP_SLEEP = re.compile(r"asyncio\.sleep\((?!0\))")


def real_waits(source: str) -> list[str]:
    code = STRING.sub('""', source)
    functions_with_real_loop = filter(OWN_LOOP.search, code.split("\n\n\n"))
    return REAL_TIME.findall(code) + LOOP_SLEEP.findall("".join(functions_with_real_loop))


def test_no_unit_test_waits_for_real_time():
    found = {
        str(path.relative_to(UNIT)): waits for path in UNIT.rglob("*.py") if (waits := real_waits(path.read_text()))
    }
    assert found == {"virtual_time.py": ["time.sleep"]}, "use until, block_until or the fixture virtual_clock"


@pytest.mark.parametrize(
    "source", ["time.sleep(1)", "threading.Event().wait(1)", "done.wait(timeout=0.1)", "uvloop.run(asyncio.sleep(0.1))"]
)
def test_a_real_wait_is_found(source):
    assert real_waits(source)
