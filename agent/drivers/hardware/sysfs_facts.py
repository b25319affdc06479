"""Facts from the files of /proc and /sys below a root.

Every read is bounded and every failure means "not known": in containers and on small boards most of
these files are absent, and firmware writes what it likes into them.
"""

import fnmatch
import os
import re
from collections.abc import Iterator
from pathlib import Path

from agent.logic.hardware.facts import Fact

READ_BYTES_MAX = 1 << 20
"""/proc/cpuinfo of a 256-core server is 400 KB."""
ENTRIES_MAX = 1024
"""PCI functions, sensors and energy counters that are looked at."""

_DMI = (
    "sys_vendor",
    "product_name",
    "product_version",
    "board_vendor",
    "board_name",
    "bios_vendor",
    "bios_version",
    "bios_date",
)
# Serial numbers and UUIDs are not read: nothing needs them, and facts may be shown to other sites.
_HEX_ID = re.compile(r"0x([0-9a-f]{4})")
NVIDIA = "10de"
"""NVIDIA's vendor number in PCI ids."""


def read_facts(root: Path) -> Iterator[Fact]:
    """Everything known from files below ``root`` (``/`` on a real machine)."""
    yield from _dmi(root)
    yield from _device_tree(root)
    yield from _cpu(root)
    yield from _memory(root)
    yield from _pci(root)
    yield from _cgroup(root)
    yield from _one("kernel.release", root, "proc/sys/kernel/osrelease")
    yield from _one("cpu.architecture", root, "proc/sys/kernel/arch")
    yield from _one("firmware.l4t", root, "etc/nv_tegra_release")
    yield from _jetson_linux(root)


def has_nvidia(root: Path, pci_ids: tuple[str, ...], dt_compatible: tuple[str, ...]) -> str | None:
    """Why NVML is worth asking, or None if nothing hints at an NVIDIA device."""
    for path in ("dev/nvidiactl", "dev/dxg", "proc/driver/nvidia/version"):
        if (root / path).exists():
            return f"/{path} exists"
    for text in pci_ids:
        if text.startswith(f"{NVIDIA}:"):
            return f"PCI device {text}"
    for text in dt_compatible:
        if text.startswith("nvidia,"):
            return f"device tree {text}"
    return None


def _dmi(root: Path) -> Iterator[Fact]:
    for name in _DMI:
        yield from _one(f"dmi.{name}", root, f"sys/class/dmi/id/{name}")


def _device_tree(root: Path) -> Iterator[Fact]:
    for base in ("proc/device-tree", "sys/firmware/devicetree/base"):
        compatible = text_of(root / base / "compatible")
        if compatible is None:
            continue
        parts = tuple(part for part in compatible.split("\0") if part)
        yield Fact("dt.compatible", parts)
        model = (text_of(root / base / "model") or "").rstrip("\0")
        if model:
            yield Fact("dt.model", model)
        return


def _cpu(root: Path) -> Iterator[Fact]:
    text = text_of(root / "proc/cpuinfo")
    if text is None:
        return
    processors = 0
    seen: dict[str, str] = {}
    for line in text.splitlines():
        key, colon, value = line.partition(":")
        key = key.strip()
        if colon and key == "processor":
            processors += 1
        elif colon:
            seen.setdefault(key, value.strip())
    if processors:
        yield Fact("cpu.processors", processors)
    model = seen.get("model name") or seen.get("Model") or ""
    if model:
        yield Fact("cpu.model", model)
    flags = tuple((seen.get("flags") or seen.get("Features") or "").split())
    if flags:
        yield Fact("cpu.flags", flags)


def _memory(root: Path) -> Iterator[Fact]:
    text = text_of(root / "proc/meminfo") or ""
    found = re.search(r"^MemTotal:\s*(\d{1,15}) kB$", text, re.MULTILINE)
    if found:
        yield Fact("memory.bytes", int(found[1]) * 1024)


def _pci(root: Path) -> Iterator[Fact]:
    ids: list[str] = []
    for device in children(root / "sys/bus/pci/devices", "*"):
        vendor = _HEX_ID.fullmatch((text_of(device / "vendor") or "").lower())
        kind = _HEX_ID.fullmatch((text_of(device / "device") or "").lower())
        if vendor and kind:
            ids.append(f"{vendor[1]}:{kind[1]}")
    if ids:
        yield Fact("pci.ids", tuple(sorted(set(ids))))


def _jetson_linux(root: Path) -> Iterator[Fact]:
    """The version of Jetson Linux, such as 36.4.3."""
    text = text_of(root / "etc/nv_tegra_release") or ""
    if found := re.match(r"# R(\d{1,4}) \(release\), REVISION: ([\d.]{1,20})", text):
        yield Fact("firmware.jetson_linux", f"{found[1]}.{found[2]}")


def own_cgroup(root: Path) -> Path | None:
    """Return the folder of this process's control group (version 2), if it is known."""
    own = re.search(r"^0::(/.*)$", text_of(root / "proc/self/cgroup") or "", re.MULTILINE)
    if own is None or ".." in own[1].split("/"):
        return None
    return root / "sys/fs/cgroup" / own[1].lstrip("/")


def memory_cgroup(root: Path) -> Path | None:
    """Return the control group that limits this process's memory most: its own, or one above it, such as a slice."""
    if (own := own_cgroup(root)) is None:
        return None
    groups = (group for group in (own, *own.parents) if group.is_relative_to(root / "sys/fs/cgroup"))
    return min(groups, key=lambda group: number(group / "memory.max") or float("inf"))


def usable_memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory, or the limit of the control group if that is lower."""
    machine, group = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), memory_cgroup(root)
    limit = None if group is None else number(group / "memory.max")
    return min(machine, limit or machine)


def available_memory_bytes(root: Path = Path("/")) -> int | None:
    """Return how much of ``usable_memory_bytes`` is free or holds only cached files; None if that is not known."""
    machine = re.search(r"^MemAvailable: +(\d+) kB", text_of(root / "proc/meminfo") or "", re.MULTILINE)
    if machine is None:
        return None
    available, group = int(machine[1]) << 10, memory_cgroup(root)
    if group is None or not (limit := number(group / "memory.max")):
        return available
    held = re.findall(r"^(?:anon|shmem) (\d+)", text_of(group / "memory.stat") or "", re.MULTILINE)
    return min(available, limit - sum(map(int, held)))


def _cgroup(root: Path) -> Iterator[Fact]:
    """Limits of the own control group: a quota of 200 % is two usable cores."""
    if (group := own_cgroup(root)) is None:
        return
    groups = (folder for folder in (group, *group.parents) if folder.is_relative_to(root / "sys/fs/cgroup"))
    quotas = (re.fullmatch(r"(\d{1,12}) (\d{1,12})", text_of(folder / "cpu.max") or "") for folder in groups)
    if cores := [int(quota[1]) / int(quota[2]) for quota in quotas if quota and int(quota[2]) > 0]:
        yield Fact("cgroup.cores", min(cores))


def _one(name: str, root: Path, path: str) -> Iterator[Fact]:
    lines = (text_of(root / path) or "").splitlines()
    if lines and lines[0].strip():
        yield Fact(name, lines[0].strip())


def children(folder: Path, pattern: str) -> list[Path]:
    """Entries of a folder in order; none if it cannot be listed."""
    try:
        names = fnmatch.filter(os.listdir(folder), pattern)  # noqa: PTH208 - sensors are listed each second; glob is slow
    except OSError:
        return []
    return [folder / name for name in sorted(names)[:ENTRIES_MAX]]


def number(path: Path) -> int | None:
    """Read an integer from a file; None if it contains none."""
    text = text_of(path) or ""
    return int(text) if re.fullmatch(r"-?\d{1,18}", text) else None


def text_of(path: Path) -> str | None:
    """The file's text, stripped, undecodable bytes replaced; None if it cannot be read."""
    try:
        if not path.is_file():  # a pipe or device in its place would block for ever
            return None
        with path.open("rb") as file:
            return file.read(READ_BYTES_MAX).decode("utf-8", "replace").strip()
    except (OSError, ValueError):
        return None
