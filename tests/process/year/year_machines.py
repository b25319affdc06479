"""What the sites of a year stand on: namespaces with a clock of their own, and disks that fill up and lose power."""

import contextlib
import ctypes
import fcntl
import mmap
import os
import subprocess
from pathlib import Path

from namespaces import Machine, tool
from preloaded import CLONE_NEWNET
from rounds_power import SHUTDOWN, WITHOUT_FLUSHING_THE_LOG

DAY_S = 86_400
DISK_BYTES = 2 << 30
"""Enough that ``atoll doctor`` finds no lack of space. The image is sparse."""
MOUNTS = """
mkdir -p /run/netns
mount -t tmpfs none /run/netns
mount -t tmpfs none "$0/etc"
mkdir "$0/etc/upper" "$0/etc/work"
echo "$0/shifted_clock.so" > "$0/etc/upper/ld.so.preload"
mount -t overlay -o "lowerdir=/etc,upperdir=$0/etc/upper,workdir=$0/etc/work" none /etc
mount --make-rshared /
"$@" & wait $!
"""
"""The shell stays as process 1, which reaps orphans. Shared mounts let a disk leave the sites' namespaces too."""


def isolated(folder: Path) -> list[str]:
    """Return the words before a command whose processes all follow ``Clock(folder)``.

    The machine's own clock and ``/etc`` stay as they are. All processes, mounts and networks end with the command.
    """
    (folder / "etc").mkdir()
    (folder / "clock").write_bytes(bytes(8))
    source, library = Path(__file__).with_name("shifted_clock.c"), folder / "shifted_clock.so"
    subprocess.run(["gcc", "-shared", "-fPIC", f'-DOFFSET_FILE="{folder}/clock"', "-o", library, source], check=True)
    spaces = ("--mount-proc", "--net", "--pid", "--kill-child")
    return ["setpriv", "--pdeathsig", "KILL", "unshare", *spaces, "sh", "-ec", MOUNTS, str(folder)]


class Clock:
    """The wall clock within ``isolated``. Monotonic time and the times of files do not follow it."""

    def __init__(self, folder: Path) -> None:
        with (folder / "clock").open("r+b") as file:
            self._offset_s = ctypes.c_int64.from_buffer(mmap.mmap(file.fileno(), 8))

    def advance(self, days: int) -> None:
        self._offset_s.value += days * DAY_S


class Disk:
    """ext4 on a loop device."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._image = folder, folder.with_suffix(".image")
        folder.mkdir()
        self._format()

    def _format(self) -> None:
        with self._image.open("wb") as file:
            file.truncate(DISK_BYTES)
        subprocess.run([tool("mkfs.ext4"), "-qF", "-m0", "-J", "size=4", self._image], check=True)
        self._mount()

    def _mount(self) -> None:
        subprocess.run(["mount", "-o", "loop,noinit_itable", self._image, self.folder], check=True)

    def unmount(self) -> None:
        subprocess.run(["umount", "-l", self.folder], check=True)

    def replace(self) -> None:
        """Put an empty disk in its place."""
        self.unmount()
        self._image.unlink()
        self._format()

    def lose_power(self) -> None:
        """Drop all that was not synced."""
        descriptor = os.open(self.folder, os.O_RDONLY)
        fcntl.ioctl(descriptor, SHUTDOWN, WITHOUT_FLUSHING_THE_LOG)
        os.close(descriptor)

    def regain_power(self) -> None:
        """Mount a copy, because a process that is still ending may hold the dead file system."""
        self.unmount()
        dead = self._image.rename(self._image.with_suffix(".dead"))
        subprocess.run(["cp", "--sparse=always", dead, self._image], check=True)
        dead.unlink()
        self._mount()

    def fill(self) -> None:
        with (self.folder / "ballast").open("ab") as file:
            for size in (64 << 20, 1 << 20, 4096):
                with contextlib.suppress(OSError):
                    while True:
                        os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, size)

    def clear(self) -> None:
        (self.folder / "ballast").unlink()


@contextlib.contextmanager
def on(machine: Machine):
    """Put this thread into a machine's network, with the sockets and processes that it makes."""
    setns = ctypes.CDLL(None).setns
    with Path("/proc/thread-self/ns/net").open() as own, Path("/run/netns", machine.space).open() as other:
        assert setns(other.fileno(), CLONE_NEWNET) == 0
        try:
            yield
        finally:
            assert setns(own.fileno(), CLONE_NEWNET) == 0
