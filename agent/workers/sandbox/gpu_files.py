"""The files that the driver of a GPU uses, for the sandbox.

Libraries and device files are those that a process really uses once it has started the driver. The lists here add what
a driver may open later, and all that llama-server needs, because it starts its driver inside the sandbox. Since driver
570, ``cuInit`` fails with error 304 if it cannot name its threads (``/proc/self/task/N/comm``) or read the driver's
folders in ``/proc/driver``. A Jetson's GPU is part of its processor and has device files of its own.

Sources: nolabs-ai/nono pull requests 673 and 1001; NVIDIA/OpenShell issues 1486 and 1696; canonical/snapd
``interfaces/builtin/opengl.go``; for Jetson, NVIDIA's ``nvgpu`` driver; for the numbers of GPUs,
NVIDIA/nvidia-docker issues 170 and 1432.
"""

import contextlib
import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

_COMMON_DEVICES: Final = ("nvidiactl", "nvidia-uvm", "nvidia-uvm-tools", "nvidia-modeset", "nvidia-caps")
_JETSON_DEVICES: Final = ("nvmap", "nvgpu", "nvhost-*", "host1x-fence", "nvsciipc", "dri/renderD*")
_RENDER_DEVICES: Final = ("dri/renderD*", "kfd", "dxg")
_READ: Final = (
    "proc/driver/nvidia",
    "proc/driver/nvidia-uvm",
    "proc/sys/vm/mmap_min_addr",
    "proc/devices",
    "sys/bus/pci/devices",
    "sys/devices/system/memory/block_size_bytes",
)
_GRAPHICS_READ: Final = (
    *(f"{folder}/{name}" for folder in ("etc", "usr/share", "usr/local/share") for name in ("vulkan", "glvnd")),
    "etc/OpenCL",
    "usr/share/libdrm",
    "usr/share/drirc.d",
    "sys/class/drm",
    "sys/class/drm/renderD*/device",
    "sys/dev/char",
    "sys/devices/virtual/kfd",
)
_MINOR: Final = re.compile(r"^Device Minor:\s*(\d+)", re.MULTILINE)
_UUID: Final = re.compile(r"^GPU UUID:\s*(\S+)", re.MULTILINE)
_EXCLUDED: Final = re.compile(r"^(?:GPU Excluded|Blacklisted):\s*Yes", re.MULTILINE)
_LIBRARY: Final = re.compile(r" (/.*\.so[.\d]*)$", re.MULTILINE)
_CACHED_DRIVER: Final = re.compile(rb"/[^\0]*/lib(?:cuda|nvidia-ml)\.so\.1(?=\0)")
"""The dynamic loader's cache has each path as a C string."""

THREADS: Final = Path("/proc/self/task")
"""Landlock has rules for folders only. What else can be written there concerns this process alone."""
LISTED: Final = Path("/dev/dri")
"""Drivers find their devices by the names in this folder."""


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
    return _found(folder, names)


def named_gpu_devices(name: str, folder: Path = Path("/dev")) -> Sequence[Path]:
    """As ``gpu_devices``, for an entry of ``CUDA_VISIBLE_DEVICES``. Only the driver knows the file of a UUID."""
    return gpu_devices(int(name), folder) if name.isdecimal() else _found(folder, _COMMON_DEVICES)


def select_gpus(names: Sequence[str], root: Path = Path("/")) -> tuple[Sequence[Path], Sequence[str]]:
    """The device files for a program that starts CUDA in its sandbox, and the names that these GPUs have there.

    The driver numbers only the GPUs whose files it can open, in the order of the PCI bus. If it does not tell the file
    of each name, as for a part of a GPU (MIG), the program gets the files of all GPUs, and the names stay.
    """
    folder, known = root / "dev", _list_gpus(root)
    chosen = [
        device
        for name in names
        for number, (device, uuid) in enumerate(known)
        if name == str(number) or (name.startswith("GPU-") and uuid.startswith(name))
    ]
    if len(chosen) != len(names):
        return (*gpu_devices(None, folder), *_found(folder, ("dxg",))), names
    visible = [device for device, _ in known if device in chosen]
    common = _found(folder, _COMMON_DEVICES) if chosen else ()
    return (*visible, *common), [str(visible.index(device)) for device in chosen]


def _list_gpus(root: Path) -> list[tuple[Path, str]]:
    """The file and UUID of each GPU that ``nvidia-smi`` shows, in its order. A file's number need not be its GPU's."""
    found = []
    for path in sorted(root.glob("proc/driver/nvidia/gpus/*/information")):
        try:
            text = path.read_bytes().decode(errors="replace")
        except OSError:
            return []
        minor, uuid = _MINOR.search(text), _UUID.search(text)
        if minor is None:
            return []
        device = root / f"dev/nvidia{minor[1]}"
        if os.access(device, os.R_OK | os.W_OK) and not _EXCLUDED.search(text):
            found.append((device, uuid[1] if uuid else ""))
    return found


def render_devices(folder: Path = Path("/dev")) -> Sequence[Path]:
    """The device files that Vulkan, OpenCL and ROCm compute with. They give no access to the screen."""
    return _found(folder, _RENDER_DEVICES)


def readable(root: Path = Path("/")) -> Sequence[Path]:
    """The files and folders that drivers read beside their libraries."""
    return _found(root, (*_READ, *_GRAPHICS_READ))


def libraries_beside(loaded: Iterable[Path]) -> Sequence[Path]:
    """All libraries in the folders of these, because drivers load parts of themselves later; no other files."""
    folders = {place.parent for path in loaded for place in (path, path.resolve())}
    return tuple(path for folder in sorted(folders) for path in sorted(folder.glob("lib*.so*")) if path.is_file())


def searched_libraries(cache: Path = Path("/etc/ld.so.cache")) -> Sequence[Path]:
    """NVIDIA's driver wherever the dynamic loader finds it, and the libraries on ``LD_LIBRARY_PATH``.

    Containers and Kubernetes nodes often have the driver in a folder of its own, such as ``/usr/local/nvidia/lib64``.
    """
    folders = filter(Path.is_absolute, map(Path, os.environ.get("LD_LIBRARY_PATH", "").split(os.pathsep)))
    found = [path for folder in folders for path in sorted(folder.glob("lib*.so*"))]
    with contextlib.suppress(OSError):
        found += [Path(os.fsdecode(path)) for path in _CACHED_DRIVER.findall(cache.read_bytes())]
    return tuple(path for path in found if os.access(path, os.R_OK) and path.is_file())


def libraries_in(listing: str) -> Sequence[Path]:
    """The libraries whose paths end a line, as in ``/proc/self/maps`` and the dynamic loader's log."""
    return tuple(map(Path, dict.fromkeys(_LIBRARY.findall(listing))))


def open_devices() -> set[Path]:
    """The device files that this process has open."""
    found = set()
    for descriptor in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            if descriptor.is_char_device():
                found.add(descriptor.readlink())
    return found


def character_devices(paths: Iterable[str]) -> Sequence[Path]:
    """The devices that an operator has named, or that are in a named folder; never a disk or a plain file."""
    found = (entry for path in map(Path, paths) for entry in (path, *path.rglob("*")))
    return tuple(path for path in found if path.is_char_device())


def _found(folder: Path, patterns: Iterable[str]) -> Sequence[Path]:
    return tuple(path for pattern in patterns for path in sorted(folder.glob(pattern)) if os.access(path, os.F_OK))
