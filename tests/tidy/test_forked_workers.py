import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.slow


def run(folder: Path, *words: str) -> tuple[int, str]:
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "pytest",
            "-p",
            "tests.forked_workers",
            "--forks=2",
            f"--rootdir={folder}",
            *words,
            str(folder),
        ],
        cwd=ROOT,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        check=False,
        start_new_session=True,  # giving way concerns a whole session
    )
    return done.returncode, done.stdout.decode()


def test_what_tests_find_in_other_processes_is_reported(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text("import os\ndef test_a():\n    print('here'); assert os.getpid() == 0\n")
    (tmp_path / "test_b.py").write_text("import pytest\ndef test_b(): pass\ndef test_c(): pytest.skip('no GPU')\n")
    code, output = run(tmp_path, "-rs")
    assert code == 1
    assert "1 failed, 1 passed, 1 skipped" in output
    assert "assert os.getpid() == 0" in output
    assert "here" in output
    assert "no GPU" in output


def test_a_test_that_ends_its_process_fails_and_all_others_run(tmp_path: Path) -> None:
    (tmp_path / "test_a.py").write_text(
        "import os\ndef test_a(): pass\ndef test_b(): os._exit(0)\ndef test_c(): assert 0\ndef test_d(): pass\n"
    )
    (tmp_path / "test_b.py").write_text("def test_b(): pass\n")
    code, output = run(tmp_path)
    assert code == 1
    assert "2 failed, 3 passed" in output
    assert "test_a.py::test_b" in output
    assert "a test process ended with status 0" in output


def test_an_error_outside_of_tests_is_shown(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text(
        "import os\nmain = os.getpid()\ndef pytest_unconfigure():\n    assert os.getpid() == main, 'left open'\n"
    )
    (tmp_path / "test_a.py").write_text("def test_a(): pass\n")
    code, output = run(tmp_path)
    assert code == 1
    assert "AssertionError: left open" in output


def test_a_run_may_end_at_the_first_failure(tmp_path: Path) -> None:
    for number in range(9):
        (tmp_path / f"test_{number}.py").write_text("def test_a(): assert 0\ndef test_b(): pass\n")
    code, output = run(tmp_path, "-x")
    assert code == 1
    assert "!! stopping after" in output
    assert "passed" not in output


@pytest.mark.parametrize(("is_idle", "processes"), [(False, 1), (True, 2)])
def test_a_spare_process_takes_a_file_only_while_cores_are_idle(tmp_path, is_idle, processes):
    (tmp_path / "conftest.py").write_text(
        f"from tests.forked_workers import IdleTime\nIdleTime.has_room = lambda _: {is_idle}\n"
    )
    for name in "ab":
        (tmp_path / f"test_{name}.py").write_text(
            "import os, pathlib\ndef test_a():\n"
            "    folder = pathlib.Path(__file__).parent\n    (folder / f'{os.getpid()}.pid').touch()\n"
            f"    while len([*folder.glob('*.pid')]) < {processes}: os.sched_yield()\n"
        )
    code, output = run(tmp_path, "--forks=1", "--spare-forks=1")
    assert (code, "2 passed" in output, len([*tmp_path.glob("*.pid")])) == (0, True, processes)
