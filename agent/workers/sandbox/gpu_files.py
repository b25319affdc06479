"""The files that CUDA opens, for the sandbox of workers that use a GPU.

Since driver 570, ``cuInit`` fails with error 304 if it cannot name its threads (``/proc/self/task/N/comm``) or read the
driver's folders in ``/proc/driver``. A Jetson's GPU is part of its processor and has device files of its own.

Sources: nolabs-ai/nono pull requests 673 and 1001; NVIDIA/OpenShell issues 1486 and 1696; canonical/snapd
``interfaces/builtin/opengl.go``; for Jetson, NVIDIA's ``nvgpu`` driver.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

_COMMON_DEVICES: Final = ("nvidiactl", "nvidia-uvm", "nvidia-uvm-tools", "nvidia-modeset", "nvidia-caps")
_JETSON_DEVICES: Final = ("nvmap", "nvgpu", "nvhost-*", "host1x-fence", "nvsciipc", "dri/renderD*")
_READ: Final = (
    "proc/driver/nvidia",
    "proc/driver/nvidia-uvm",
    "proc/sys/vm/mmap_min_addr",
    "proc/devices",
    "sys/bus/pci/devices",
    "sys/devices/system/memory/block_size_bytes",
    "usr/local/cuda*",
)
"""The last is where NVIDIA's installers put CUDA, and the only place on a Jetson."""

THREADS: Final = Path("/proc/self/task")
"""Landlock has rules for folders only. What else can be written there concerns this process alone."""


def gpu_devices(number: int | None = None, folder: Path = Path("/dev")) -> Sequence[Path]:
    """The device files that CUDA needs; none without a GPU.

    Args:
        number: of the only GPU to use, as ``nvidia-smi`` shows it; -1: none; None: any.
        folder: ``/dev``.
    """
    if (folder / "nvmap").exists() and number in (None, 0):
        names: tuple[str, ...] = ("nvidia0", *_COMMON_DEVICES, *_JETSON_DEVICES)
    elif number is None:
        names = ("nvidia[0-9]*", *_COMMON_DEVICES) if (folder / "nvidiactl").exists() else ()
    else:
        names = (f"nvidia{number}", *_COMMON_DEVICES) if (folder / f"nvidia{number}").exists() else ()
    return tuple(path for name in names for path in sorted(folder.glob(name)))


def readable(root: Path = Path("/")) -> Sequence[Path]:
    """The files and folders that CUDA reads beside the system's libraries."""
    return tuple(path for name in _READ for path in sorted(root.glob(name)))
