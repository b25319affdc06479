"""The sandbox as on a kernel without Landlock: its usual tests, and what only a mount namespace could miss."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.effort import PROVES
from tests.without_landlock import COMMAND

pytestmark = pytest.mark.process

REPOSITORY = Path(__file__).parents[4]
USUAL_TESTS = ["unit/workers/sandbox/test_sandbox.py unit/workers/sandbox/test_confined_command.py"]
if PROVES:
    USUAL_TESTS += [
        "process/models/test_python_model_worker_process.py",
        "process/jobs/test_misbehaving_code_process.py",
        "process/jobs/test_job_code_process.py",
        "process/jobs/test_torchrun_process.py",
        "unit/features/model_servers/workers/engines/llama_server/test_llama_server_engine.py",
    ]
START = """
import ctypes, errno, os, threading
from pathlib import Path
from agent.workers.sandbox.sandbox import confine, confine_further, prepare_for_threads
def attempt(action):
    try:
        action()
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"
here = Path.cwd()
"""


def printed(code: str, folder: Path, *options: str) -> list[str]:
    command = [*COMMAND, *options, sys.executable, "-c", START + code]
    environment = {"PYTHONPATH": str(REPOSITORY)}
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


@pytest.mark.timeout(900)
@pytest.mark.parametrize("files", USUAL_TESTS)
def test_the_usual_tests_pass(files: str, tmp_path: Path) -> None:
    paths = [f"tests/{name}" for name in files.split()]
    command = [*COMMAND, sys.executable, "-m", "pytest", "-p", "no:cacheprovider", f"--basetemp={tmp_path}", *paths]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr)[-5000:]


def test_narrowing_closes_files_and_ends_the_right_to_mount_also_for_older_threads(tmp_path: Path) -> None:
    for name in ("packages/own/module", "packages/other/module", "work/code", "key"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    code = """
from concurrent.futures import ThreadPoolExecutor
prepare_for_threads()
older = ThreadPoolExecutor(1)
older.submit(int).result()
def unmount():
    if ctypes.CDLL(None, use_errno=True).umount2(b"work", 2):
        raise OSError(ctypes.get_errno(), "")
def report(*more):
    actions = [Path(one).read_text for one in ("key", "packages/other/module", "packages/own/module", "work/code")]
    actions += [lambda: Path("work/new").write_text(""), *more]
    print(*(older.submit(attempt, one).result() for one in actions))
print(confine(read=[here / "packages"], write=[here / "work"], may_narrow=True))
report()
for _ in range(2):  # a trainer does so each time before it runs a job's code
    assert not confine_further(read=[here / "packages/own", here / "work"], write=[])
report(unmount)
print(Path("/proc/self/status").read_text().split("CapPrm:")[1].split()[0])
"""
    first, narrowed = "ENOENT done done done done", "ENOENT ENOENT done done EROFS EPERM"
    held = "mount namespace, seccomp (not: 1 threads keep their capabilities)"  # only native threads drop them
    assert printed(code, tmp_path) == [held, first, narrowed, "0" * 16]


def test_a_process_that_has_not_kept_the_right_to_narrow_reports_a_gap(tmp_path: Path) -> None:
    (gap,) = printed("confine(read=[here]); print(confine_further(read=[], write=[]))", tmp_path)
    assert gap.endswith("mount namespace: open_tree: Operation not permitted")


def test_a_process_that_may_read_everything_writes_only_its_folder_and_sees_into_no_other(tmp_path: Path) -> None:
    (tmp_path / "work").mkdir()
    code = """
confine(read=[Path("/")], write=[here / "work"])
for path, mode in ("/etc/passwd", "r"), ("work/new", "w"), ("new", "w"), (f"/proc/{os.getppid()}/root{here}/new", "w"):
    print(attempt(lambda: open(path, mode)))
print(attempt(lambda: open(f"/proc/{os.getppid()}/environ")))
"""
    assert printed(code, tmp_path) == ["done", "done", "EROFS", "EACCES", "EACCES"]


DOCTOR = """
from agent.cli.doctor.machine import _landlock
from agent.drivers.processes.file_confinement import can_confine_files
print(_landlock().evidence, _landlock().mend, can_confine_files(), confine(read=[]), sep="\\n")
"""


def test_the_doctor_has_no_advice_where_mount_namespaces_work(tmp_path: Path) -> None:
    found = "not built into this kernel; mount namespaces confine the workers instead"
    assert printed(DOCTOR, tmp_path) == [found, "", "True", "mount namespace, seccomp"]


@pytest.mark.parametrize(
    ("options", "state", "advice"),
    [((), "not built into", "install a kernel that has Landlock"), (("--off",), "switched off", "lsm=landlock")],
)
def test_code_is_refused_if_neither_way_works(tmp_path: Path, options: tuple[str], state: str, advice: str) -> None:
    evidence, mend, can_confine, held = printed(DOCTOR, tmp_path, "--no-namespaces", *options)
    assert evidence.startswith(state)
    assert "unshare: Operation not permitted" in evidence
    assert advice in mend
    assert can_confine == "False"
    assert held.startswith("seccomp (not: landlock: ")
