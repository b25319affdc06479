"""Debian systems that run systemd, for tests of what operators install.

Needs root, mmdebstrap and systemd-container; ``make test-system`` installs them. A system is a container on a machine
of ``namespaces.lan``. Its files lie in memory, above those of a fresh Debian 12, which all systems share::

    with lan("a", "b") as machines, fresh_debian() as debian:
        with booted(machines["a"], debian) as system:
            shutil.copy(package, system.root / "root")
            system.run("apt-get", "install", "-y", "/root/atoll.deb")
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from daemon_cluster import ROOT, patient, wait_for
from namespaces import Machine, tool

from agent.cli.shared.client import AdminClient
from tests.cpu_time import own_group

TOOLS = ("mmdebstrap", "systemd-nspawn")
"""For ``namespaces.why_not``."""
ARCHIVE = ROOT / ".cache/debian-12.tar"
PACKAGES = "systemd-sysv,dbus,iproute2,procps"
MIRROR = "http://deb.debian.org/debian"
MEMORY = Path("/dev/shm")
"""A file system in memory: package managers wait for the disk after every file."""
OLD_CGROUPS = Path("/sys/fs/cgroup/systemd")
"""Exists where version 1 is in use as well. Two containers must not share a group."""
LANDLOCK = "landlock_create_ruleset landlock_add_rule landlock_restrict_self"
"""A real machine has these calls; systemd-nspawn 252 allows them only if they are named."""
BOOT_S, STOP_S = 30.0, 20.0
COMMAND_S = 300.0
"""A busy machine installs packages slowly."""
START = """
for group in "$1"/*; do echo 0 > "$group/cgroup.procs"; done
mount -t overlay overlay -o "lowerdir=$2,upperdir=$1.files,workdir=$1.work" "$1.root"
shift 2
exec "$@"
"""


class System:
    """One installed system, running or not."""

    def __init__(self, machine: Machine, below: Sequence[Path], folder: Path) -> None:
        """``below``: folders with the files that it starts with, the uppermost first."""
        self.machine, self.name = machine, machine.space
        self._below, self._folder = ":".join(map(str, below)), folder / "system"
        self.files = folder / "system.files"
        """What differs from ``below``; another system can start with it once this one is stopped."""
        for path in (self._folder, self.files, folder / "system.work", folder / "system.root"):
            path.mkdir()
        (self.files / "etc").mkdir()
        (self.files / "etc/hostname").write_text(f"{self.name}\n")
        self._process: subprocess.Popen[bytes] | None = None
        self._leader = 0
        self._groups: list[Path] = []

    @property
    def root(self) -> Path:
        """The files of the running system."""
        return Path(f"/proc/{self._leader}/root")

    @property
    def admin(self) -> AdminClient:
        """The agent's admin socket: to ask it takes no CPU time, and a command a third of a second."""
        return AdminClient(self.root / "run/atoll/agent.sock")

    def boot(self, *kernel_arguments: str) -> None:
        """Start it and wait until systemd has started everything."""
        roots = [OLD_CGROUPS, own_group()] if OLD_CGROUPS.is_dir() else [own_group()]
        for number, root in enumerate(roots):
            group = root / self.name
            group.mkdir(exist_ok=True)
            link = self._folder / str(number)
            link.unlink(missing_ok=True)
            link.symlink_to(group)
            self._groups.append(group)
        log = (self._folder.parent / "console.log").open("ab")
        self._process = subprocess.Popen(
            [
                tool("setpriv"),
                "--pdeathsig",
                "KILL",
                tool("unshare"),
                "--mount",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "sh",
                "-euc",
                START,
                "sh",
                self._folder,
                self._below,
                tool("systemd-nspawn"),
                "--quiet",
                f"--machine={self.name}",
                f"--hostname={self.name}",
                f"--directory={self._folder}.root",
                "--register=no",
                "--keep-unit",
                "--console=pipe",
                "--resolv-conf=off",
                "--timezone=off",
                "--link-journal=no",
                f"--network-namespace-path=/run/netns/{self.machine.space}",
                f"--system-call-filter={LANDLOCK}",
                "--boot",
                *kernel_arguments,
            ],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
        )
        log.close()
        wait_for(self._has_booted, BOOT_S, f"{self.name} boots; see {log.name}")

    def run(self, *words: str, timeout_s: float = COMMAND_S, **more: object) -> str:
        """Run a command as root; return what it prints, and fail if it does."""
        done = self.attempt(*words, timeout_s=timeout_s, **more)
        assert done.returncode == 0, f"{self.name}: {' '.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def attempt(self, *words: str, timeout_s: float = COMMAND_S, **more: object) -> "subprocess.CompletedProcess[str]":
        """Run a command as root; ``more`` goes to ``subprocess.run``."""
        return subprocess.run(
            self._within(*words), capture_output=True, text=True, timeout=timeout_s, check=False, **more
        )

    def type(self, text: str, answers: Mapping[str, str] = {}, timeout_s: float = COMMAND_S) -> str:
        """Type a command at a terminal, and ``answers`` when it asks these questions; return what the screen shows."""
        process = subprocess.Popen(
            self._within("script", "--quiet", "--return", "--flush", "--command", text, "/dev/null"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            bufsize=0,
        )
        limit = threading.Timer(timeout_s, process.kill)
        limit.start()
        shown, questions, begin = b"", list(answers.items()), 0
        with process:
            while piece := process.stdout.read(1 << 16):
                shown += piece
                if questions and questions[0][0].encode() in shown[begin:]:
                    process.stdin.write(f"{questions.pop(0)[1]}\n".encode())
                    begin = len(shown)
        limit.cancel()
        screen = shown.decode(errors="replace").replace("\r\n", "\n")
        assert process.returncode == 0, f"{self.name}: {text}: {screen}"
        assert not questions, f"{self.name}: {text}: it did not ask {questions}: {screen}"
        return screen

    def _within(self, *words: str) -> list[str]:
        """The command that runs this one as root in the system."""
        return [
            tool("nsenter"),
            f"--target={self._leader}",
            "--all",
            "--wdns=/root",
            "env",
            "-i",
            "HOME=/root",
            "LANG=C.UTF-8",
            "PATH=/usr/sbin:/usr/bin:/sbin:/bin",
            *words,
        ]

    def shut_down(self) -> None:
        """Stop it as its power button does."""
        self.attempt("systemctl", "poweroff")
        assert self._process is not None
        self._process.wait(patient(STOP_S))
        self.cut_power()

    def cut_power(self) -> None:
        """End all its processes at once. Its files stay as they are, and it can boot again."""
        if self._process is None:
            return
        self._process.kill()
        self._process.wait()
        self._process = None
        wait_for(self._remove_groups, STOP_S, f"the processes of {self.name} end")

    def _has_booted(self) -> bool:
        first = self._groups[-1] / "payload/init.scope/cgroup.procs"
        self._leader = int(first.read_text().split()[0])
        return self.attempt("systemctl", "is-system-running").stdout.strip() in {"running", "degraded"}

    def _remove_groups(self) -> bool:
        self._leader = 0
        for group in self._groups:
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()  # fails while a process is in it
        self._groups.clear()
        return True


@contextlib.contextmanager
def fresh_debian() -> Iterator[Path]:
    """A folder with the files of a new Debian 12. Systems start with them and leave them as they are."""
    with _in_memory() as folder:
        subprocess.run([tool("tar"), "-xf", _archive(), "-C", folder], check=True)
        yield folder


@contextlib.contextmanager
def booted(machine: Machine, *below: Path, options: Sequence[str] = ()) -> Iterator[System]:
    """A running system that starts with these files, the uppermost first; its own are deleted at the end.

    ``options``: of systemd-nspawn.
    """
    with _in_memory() as folder:
        system = System(machine, below, folder)
        try:
            system.boot(*options)
            yield system
        finally:
            system.cut_power()


@contextlib.contextmanager
def _in_memory() -> Iterator[Path]:
    folder = Path(tempfile.mkdtemp(prefix="atoll-system-", dir=MEMORY))
    folder.chmod(0o755)
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


def _archive() -> Path:
    """Make the archive of a fresh Debian, unless it is there; it takes half a minute."""
    ARCHIVE.parent.mkdir(exist_ok=True)
    with ARCHIVE.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test run may make it, too
        if not ARCHIVE.exists():
            made = ARCHIVE.with_suffix(".new.tar")
            subprocess.run(
                [tool("mmdebstrap"), "--quiet", "--variant=minbase", f"--include={PACKAGES}", "bookworm", made, MIRROR],
                env={**os.environ, "TMPDIR": str(MEMORY)},
                check=True,
            )
            made.rename(ARCHIVE)
    return ARCHIVE
