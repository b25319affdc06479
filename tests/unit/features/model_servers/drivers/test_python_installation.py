"""Which files belong to a Python program."""

from pathlib import Path

import pytest

from agent.features.model_servers.drivers.python_installation import find_installation


def make(root: Path, *names: str) -> None:
    for name in names:
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).touch(0o755)


def list_paths(program: Path, root: Path) -> set[str]:
    return {str(path.relative_to(root)) for path in find_installation(program).paths}


@pytest.mark.parametrize(
    "head",
    [
        "#!{python}",
        "#!{python} -E",
        "#!/bin/sh\n'''exec' \"{python}\" \"$0\" \"$@\"\n' '''",
        "#!/bin/sh\n'''exec' '{python}' \"$0\" \"$@\"\n' '''",
        "#!/bin/sh\n'''exec' \"$(dirname -- \"$(realpath -- \"$0\")\")\"/'python' \"$0\" \"$@\"\n' '''",
        "#!/usr/bin/env -S python -E",
    ],
)
def test_a_venv_has_its_parts_and_its_python_but_not_the_files_beside_them(tmp_path: Path, head: str) -> None:
    make(tmp_path, "base/bin/python3", "base/lib/os.py", "env/bin/vllm", "env/lib/vllm.py", "env/secrets/key")
    program, python = tmp_path / "env/bin/vllm", tmp_path / "env/bin/python"
    python.symlink_to(tmp_path / "base/bin/python3")
    (tmp_path / "env/pyvenv.cfg").write_text(f"home = {tmp_path}/base/bin\n")
    program.write_text(head.format(python=python) + "\n")
    assert find_installation(program).python == python
    own = {"env/bin", "env/bin/vllm", "env/bin/python", "env/lib", "env/pyvenv.cfg"}
    assert list_paths(program, tmp_path) == {*own, "base/bin", "base/lib"}


def test_a_conda_environment_has_its_cuda_but_no_other_environment(tmp_path: Path) -> None:
    make(tmp_path, "bin/python", "bin/vllm", "conda-meta/history", "nvvm/bin/cicc", "envs/other/key", ".condarc")
    (tmp_path / "bin/vllm").write_text(f"#!{tmp_path}/bin/python\n")
    assert list_paths(tmp_path / "bin/vllm", tmp_path) == {"bin", "bin/python", "bin/vllm", "conda-meta", "nvvm"}


def test_a_program_outside_any_environment_has_only_itself(tmp_path: Path) -> None:
    make(tmp_path, "var/engines/vllm", "var/lib/atoll/key")
    assert list_paths(tmp_path / "var/engines/vllm", tmp_path) == {"var/engines/vllm"}
