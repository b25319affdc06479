"""A driver starts before the sandbox closes, and is confined with the process; a stand-in plays the driver."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.wire.worker_settings import DeviceSettings
from agent.workers.sandbox.device_opening import INSIDE, rehearse
from tests.stand_in_cuda import build_driver

pytestmark = pytest.mark.process

ROOT = Path(__file__).parents[4]
KERNEL = """
import ctypes
from agent.workers.sandbox.cuda_driver import cuda_started

def compute(device):
    with cuda_started("the runtime"):
        driver = ctypes.CDLL("libcuda.so.1")
        driver.cudaGetErrorString.restype = ctypes.c_char_p
        if status := driver.cudaLaunchKernel():
            raise OSError(driver.cudaGetErrorString(status).decode())
"""
WORKER = """
import ctypes, json, sys
from pathlib import Path
from agent.wire.worker_settings import DeviceSettings
from agent.workers.sandbox.device_opening import OpenDevices
from agent.workers.sandbox.sandbox import confine, confine_further

devices = OpenDevices("kernel", DeviceSettings())
devices.open("gpu", ())
reads = lambda: [ctypes.CDLL("libcuda.so.1").driver_thread_reads(one.encode()) for one in sys.argv[1:]]
found = [reads()]
sandbox = confine(read=[Path(sys.argv[1]), *devices.read], devices=devices.files, may_narrow=True)
devices.check()
found.append(reads())
gap = confine_further(read=devices.read, write=(), devices=devices.files)
print(json.dumps([sandbox, gap, devices.failures, *found, reads()]))
"""


@pytest.fixture
def driver(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the folder in which processes find the driver and the module ``kernel``."""
    (tmp_path / "kernel.py").write_text(KERNEL)
    monkeypatch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{tmp_path}")
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))
    return tmp_path


@pytest.mark.parametrize("kernel", [(), (sys.executable, ROOT / "tests/without_landlock.py")], ids=["landlock", "none"])
def test_the_thread_of_a_driver_loses_its_files_with_the_process(driver: Path, kernel: tuple[str, ...]) -> None:
    build_driver(driver)
    files = [driver / name for name in ("data.csv", "site.key", "libloaded-later.so.1")]
    for file in files:
        file.touch()
    command = [*kernel, sys.executable, "-c", WORKER, *files]
    sandbox, gap, failures, *reads = json.loads(subprocess.check_output(command, timeout=100))
    assert (sandbox.endswith(", seccomp"), gap, failures) == (True, "", {})
    assert reads == [[1, 1, 1], [1, 0, 1], [0, 0, 1]]


def test_a_refused_path_is_named_and_a_setting_opens_it(driver: Path) -> None:
    build_driver(driver, later=(path := driver / "driver.conf"))
    failure = rehearse("kernel", "gpu", DeviceSettings())
    assert failure.startswith(INSIDE)
    assert f"refused: {path}; hardware.sandbox_paths" in failure
    assert rehearse("kernel", "gpu", DeviceSettings(paths=(str(path), "/missing"))) == ""


@pytest.mark.parametrize(
    ("behaviour", "cause"),
    [
        ({"needs_socket": True}, "refused: the system call socket"),
        ({"major": 7}, "this build of the runtime has no kernels for Stand-in GPU (compute capability 7.0)"),
        ({"crashes": True}, "the process that starts its driver ends"),
    ],
)
def test_other_causes_are_named(driver: Path, behaviour: dict[str, int], cause: str) -> None:
    build_driver(driver, **behaviour)
    assert cause in rehearse("kernel", "gpu", DeviceSettings())


def test_files_in_proc_stay_open_when_the_kernel_drops_their_names_also_for_a_server(tmp_path: Path) -> None:
    """Remounting a private /proc drops the names as a lack of memory does."""
    server = """
import os, sys
from pathlib import Path
from agent.workers.sandbox.sandbox import confine_server
confine_server(Path("/bin/cat"), Path(sys.argv[1]), read=(), devices=[Path("/dev/zero")])
os.execv("/bin/cat", ["cat", "-u", "-", "/proc/devices", "/proc/cpuinfo"])
"""
    parent = """
import subprocess, sys
cat = subprocess.Popen([sys.executable, "-c", *sys.argv[1:]], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
cat.stdin.write(b"confined\\n")
cat.stdout.readline()
subprocess.run(["mount", "-o", "remount", "/proc"], check=True)
cat.communicate()
sys.exit(cat.returncode)
"""
    private = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]
    subprocess.run([*private, sys.executable, "-c", parent, server, tmp_path], cwd=ROOT, check=True, timeout=100)
