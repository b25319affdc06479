"""Which version of a package the code of a job gets."""

import subprocess
import sys

import pytest

IMPORTS = """
import pathlib, sys, packaging.version, orjson
from agent.workers.bundles.package_path import add_packages
add_packages(pathlib.Path(sys.argv[1]))
import packaging, orjson
print(hasattr(packaging, "BROUGHT"), "packaging.version" in sys.modules, hasattr(orjson, "BROUGHT"))
"""


@pytest.mark.process
def test_a_brought_version_replaces_a_loaded_one_unless_the_worker_needs_that(tmp_path):
    for name in ("packaging", "orjson"):
        (tmp_path / f"{name}.py").write_text("BROUGHT = True")
        (about := tmp_path / f"{name}-1.0.dist-info").mkdir()
        (about / "METADATA").write_text(f"Name: {name}\nVersion: 1.0\n")
        (about / "RECORD").write_text(f"{name}.py,,\n")
    assert subprocess.check_output([sys.executable, "-c", IMPORTS, tmp_path]) == b"True False False\n"
