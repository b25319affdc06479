"""Opens a GPU before the sandbox closes, and finds out whether it still computes afterwards.

Theory of operation. A driver needs most of its files and system calls only while it starts, and nobody can list them
for every driver. So a worker first runs a tiny computation, before it has read any model or code. Then it closes the
sandbox, with the libraries and devices that the driver has opened, and runs the computation again. Chromium's GPU
process starts in the same order.

A short process rehearses all of that first: ``python -m agent.workers.sandbox.device_opening MODULE DEVICE SETTINGS``
prints why it fails. A driver that crashes or hangs therefore does not take the worker with it, a worker that falls back
to the CPU has no driver in it, and a failure can be repeated under strace. ``MODULE`` has the function
``compute(device)``.
"""

import importlib
import json
import os
import sys
from collections.abc import Iterable, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from agent.drivers.system.python_command import module_command
from agent.wire.worker_settings import GPU_START_S_MAX, DeviceSettings
from agent.workers.sandbox import gpu_files
from agent.workers.sandbox.sandbox import confine, prepare_for_threads, runtime_paths
from agent.workers.sandbox.system_call_filter import DENIED, UNCOUNTED

REHEARSAL_S_MAX: Final = GPU_START_S_MAX / 3
"""A worker may rehearse two devices."""
CAUSE_CHARS_MAX, ERROR_CHARS_MAX = 900, 300
"""A cause must fit a message to the control process, and a runtime's error must leave room for the refusals."""
INSIDE: Final = "it computes outside the sandbox, but not inside"
_NAME: Final = "agent.workers.sandbox.device_opening"
_MEND: Final = "hardware.sandbox_paths and hardware.sandbox_devices open further files"


class Unsupported(Exception):
    """A device cannot work for a reason that has nothing to do with the sandbox."""


class OpenDevices:
    """The devices that this process computes on. Call ``open``, then ``confine``, then ``check``."""

    def __init__(self, module: str, settings: DeviceSettings) -> None:
        """``module`` has the computation; see above."""
        self._module, self._settings = module, settings
        self._working: list[str] = []
        self.read: Sequence[Path] = ()
        self.files: Sequence[Path] = ()
        """What the sandbox must leave open, as ``read`` and ``devices``; nothing if no device works."""
        self.failures: dict[str, str] = {}
        """Why each device that does not work fails."""

    def open(self, device: str, known: Iterable[Path]) -> None:
        """Start a device, if that works in a rehearsal; ``known``: the files that its driver may open later."""
        settings = replace(self._settings, devices=(*self._settings.devices, *map(str, known)))
        if failure := rehearse(self._module, device, settings):
            self.failures[device] = failure
        else:
            self.start(device, settings)

    def start(self, device: str, settings: DeviceSettings) -> None:
        """Start a device without a rehearsal, and note the files that it uses."""
        prepare_for_threads()
        before = gpu_files.open_devices()
        if failure := self._compute(device):
            self.failures[device] = failure
            return
        self._working.append(device)
        loaded = gpu_files.libraries_in(Path("/proc/self/maps").read_text(errors="replace"))
        self.read = (*self.read, *further_files(loaded, settings))
        opened = (*gpu_files.character_devices(settings.devices), *gpu_files.open_devices() - before)
        # Any device makes the sandbox allow the calls of drivers.
        self.files = (*dict.fromkeys((*self.files, *opened, Path(os.devnull))),)

    def check(self) -> None:
        """Compute again on each device, now in the sandbox."""
        for device in self._working:
            if failure := self._compute(device):
                self.failures[device] = f"{INSIDE}: {failure}"

    def _compute(self, device: str) -> str:
        try:
            importlib.import_module(self._module).compute(device)
        except Unsupported as error:
            return str(error)
        except Exception as error:  # noqa: BLE001 - the exceptions of runtimes share no base
            return f"it fails: {' '.join(str(error).split())[:ERROR_CHARS_MAX] or type(error).__name__}"
        return ""


def further_files(loaded: Iterable[Path], settings: DeviceSettings) -> Sequence[Path]:
    """Return what a process must read beside ``runtime_paths``, if it has loaded these libraries."""
    system = [path.resolve() for path in runtime_paths()]

    def is_open(path: Path) -> bool:
        return any(map(path.resolve().is_relative_to, system))

    others = [path for path in loaded if path.exists() and not (is_open(path) and is_open(path.parent))]
    named = (Path(path) for path in settings.paths if os.access(path, os.F_OK))
    return (*dict.fromkeys((*others, *gpu_files.libraries_beside(others), *named)),)


def rehearse(module: str, device: str, settings: DeviceSettings) -> str:
    """Open a device and close the sandbox in a short process; return why it does not compute there, or nothing."""
    from agent.drivers.system.short_process import run_process  # noqa: PLC0415 - 4 MiB, and most workers have no GPU

    command = module_command(_NAME, module, device, json.dumps(asdict(settings)))
    done = run_process(command, REHEARSAL_S_MAX, env=os.environ)
    if done.is_late:
        return f"its driver has not answered in {REHEARSAL_S_MAX:g} s"
    if done.failure:
        return with_refusals(f"the process that starts its driver ends ({done.reason[:ERROR_CHARS_MAX]})", command)
    failure = done.text.rpartition("\0")[2]  # a driver may print, too
    return with_refusals(failure, command) if failure.startswith((INSIDE, "it fails")) else failure


def with_refusals(failure: str, command: Sequence[str]) -> str:
    """Add to the description of a command's failure what was refused to it."""
    from agent.workers.sandbox.refusal_tracing import refusals  # noqa: PLC0415 - as in ``rehearse``

    found = refusals(command)
    mend = _MEND if "/" in found and failure.startswith(INSIDE) else ""
    return "; ".join(filter(None, (failure, found, mend)))[:CAUSE_CHARS_MAX]


def main() -> None:
    """Rehearse, and print the failure."""
    module, device, given = sys.argv[1:]
    os.environ |= {"OPENBLAS_NUM_THREADS": "1", "OMP_NUM_THREADS": "1"}
    settings = DeviceSettings(**json.loads(given))
    devices = OpenDevices(module, settings)
    devices.start(device, settings)
    if not devices.failures:
        confine(read=devices.read, devices=devices.files, denied={**DENIED, **UNCOUNTED})
        devices.check()
    os.write(sys.stdout.fileno(), f"\0{devices.failures.get(device, '')}".encode())
    os._exit(0)  # a driver's own shutdown may need what the sandbox refuses


if __name__ == "__main__":
    # Under its own name, so that ``Unsupported`` is the class that the computations raise.
    importlib.import_module(_NAME).main()
