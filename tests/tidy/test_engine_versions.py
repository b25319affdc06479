"""The manual installs the versions of the engines that the tests run."""

import re
from pathlib import Path

from agent.wire.engines import ENGINES

MANUAL = Path(__file__).parents[2] / "docs/publish/engines.md"


def test_the_manual_installs_the_tested_versions() -> None:
    tested = {(name, engine.tested_version) for name, engine in ENGINES.items() if engine.tested_version}
    assert set(re.findall(r"pip install (\w+)==([\w.]+)", MANUAL.read_text())) == tested
