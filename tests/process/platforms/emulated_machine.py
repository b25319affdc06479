"""An arm64 machine in QEMU, with Debian 12, its own kernel and systemd, on the LAN of a ``namespaces.Machine``.

Its processor is that of a Raspberry Pi 4, the oldest kind (ARMv8.0) that the packages are for. Emulation is some twenty
times slower than the real thing, so the disk is put together with this machine's programs. Needs root.
"""

import os
import shlex
import shutil
import subprocess
from pathlib import Path

from booted_system import MIRROR
from daemon_cluster import wait_for
from namespaces import PATHS, Machine, tool

TOOLS = {
    "qemu-system-aarch64": "qemu-system-arm",
    "aarch64-linux-gnu-strip": "binutils-aarch64-linux-gnu",
    "depmod": "kmod",
}
"""Debian's packages for what only these tests need."""
PACKAGES = "systemd,dbus,kmod,iproute2,curl,libstdc++6,libexpat1,tzdata,linux-libc-dev,linux-image-cloud-arm64"
"""This kernel has NVMe and ext4 built in, so it needs no initial RAM disk."""
HOST, GUEST, PORT = "10.99.0.1", "10.99.0.2", 2323
BOOT_S, COMMAND_S = 600.0, 1800.0
FILES = {
    "etc/hostname": "board\n",
    "etc/hosts": "127.0.0.1 localhost board\n",
    "etc/machine-id": f"{'a' * 32}\n",
    "etc/systemd/system.conf.d/slow.conf": "[Manager]\nDefaultTimeoutStartSec=600s\n",
    "etc/systemd/journald.conf.d/console.conf": "[Journal]\nStorage=volatile\nForwardToConsole=yes\n",
    "etc/systemd/system/commands.socket": f"""[Socket]
ExecStartPre=modprobe --all virtio_pci virtio_net virtio_rng
ExecStartPre=ip address add {GUEST}/24 dev eth0
ExecStartPre=ip link set eth0 up
ListenStream={GUEST}:{PORT}
Accept=yes
""",
    "etc/systemd/system/commands@.service": """[Service]
ExecStart=-/bin/bash
StandardInput=socket
WorkingDirectory=/root
Environment=HOME=/root LANG=C.UTF-8
""",
}
"""The socket gives a shell to whoever reaches it, which only the test's namespace does."""
MASKED = (
    "getty.target",
    "timers.target",
    "ldconfig.service",
    "systemd-journal-catalog-update.service",
    "systemd-udevd.service",
    "systemd-logind.service",
    "systemd-udev-trigger.service",
)
"""Units that take long and are not needed."""
SEND = f"exec 3<>/dev/tcp/{GUEST}/{PORT} && cat >&3 && cat <&3"


def install_tools() -> None:
    if missing := [package for name, package in TOOLS.items() if not shutil.which(name, path=PATHS)]:
        environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
        subprocess.run(["apt-get", "-qq", "update"], check=False)
        subprocess.run(["apt-get", "-qqy", "install", "--no-install-recommends", *missing], env=environment, check=True)


def unpack_debian(root: Path) -> None:
    """Make a system in ``root``, and do the little that it needs of what the scripts of its packages would do."""
    merge = 'for name in bin lib sbin; do mkdir -p "$1/usr/$name"; ln -s "usr/$name" "$1/$name"; done'
    subprocess.run(
        [
            tool("mmdebstrap"),
            "--quiet",
            "--mode=root",
            "--variant=extract",
            "--architectures=arm64",
            "--skip=check/qemu,chroot/mount,essential/unlink,cleanup/apt/cache",
            f"--setup-hook={merge}",
            "--include=?essential",
            f"--include={PACKAGES}",
            "bookworm",
            root,
            MIRROR,
        ],
        check=True,
    )
    database = root / "var/lib/dpkg"
    for name in ("info", "updates"):
        (database / name).mkdir(parents=True, exist_ok=True)
    with (database / "status").open("w") as status:
        for package in (root / "var/cache/apt/archives").glob("*.deb"):
            fields = subprocess.check_output(["dpkg-deb", "--field", package], text=True)
            status.write(f"{fields}Status: install ok installed\n\n")
            (database / "info" / f"{package.name.partition('_')[0]}.list").touch()
            package.unlink()
    for name in ("passwd", "group"):
        shutil.copy(root / f"usr/share/base-passwd/{name}.master", root / "etc" / name)
    (modules,) = (root / "usr/lib/modules").iterdir()
    subprocess.run([tool("depmod"), "--basedir", root, modules.name], check=True)
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    units = root / "etc/systemd/system"
    (units / "multi-user.target.wants").mkdir(exist_ok=True)
    (units / "multi-user.target.wants/commands.socket").symlink_to("../commands.socket")
    for name in MASKED:
        (units / name).symlink_to("/dev/null")


class EmulatedMachine:
    """One machine with 2 GB of memory, running or not. Its console, with the whole journal, goes to ``log``."""

    def __init__(self, host: Machine, folder: Path) -> None:
        self._host, self._folder, self.log = host, folder, folder / "console.log"
        self._process: subprocess.Popen[bytes] | None = None

    def assemble(self, root: Path) -> None:
        """Give it a disk with the files of ``root``, and a cable to its host."""
        shutil.copy(next(root.glob("boot/vmlinuz-*")), self._folder / "kernel")
        subprocess.run([tool("mkfs.ext4"), "-q", "-d", root, self._folder / "disk", "8G"], check=True)
        self._host.ip("tuntap", "add", "tap0", "mode", "tap")
        self._host.add(f"{HOST}/24", interface="tap0")
        self._host.link("up", "tap0")

    def boot(self, *kernel_arguments: str) -> None:
        # Without the mitigations of speculative execution, which an emulator does not have, it is much faster.
        arguments = "root=/dev/nvme0n1 rw init=/lib/systemd/systemd console=ttyAMA0 quiet panic=-1 mitigations=off"
        options = {
            "-machine": "virt",
            "-cpu": "cortex-a72",
            "-m": "2G",
            "-display": "none",
            "-serial": "stdio",
            "-kernel": str(self._folder / "kernel"),
            "-append": " ".join((arguments, *kernel_arguments)),
            "-drive": f"file={self._folder}/disk,format=raw,if=none,id=disk,cache=unsafe",
            "-netdev": "tap,id=lan,ifname=tap0,script=no,downscript=no",
        }
        devices = ("nvme,drive=disk,serial=1", "virtio-net-pci,netdev=lan,romfile=", "virtio-rng-pci")
        words = [word for pair in (*options.items(), *(("-device", device) for device in devices)) for word in pair]
        program = (tool("setpriv"), "--pdeathsig", "KILL", tool("qemu-system-aarch64"), "-nodefaults", "-no-reboot")
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self._host.within, *program, *words],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_for(lambda: self._process.poll() is not None or self.run("uname"), BOOT_S, f"it boots; see {self.log}")
        assert self._process.poll() is None, self.log.read_text(errors="replace")

    def attempt(self, *words: str) -> tuple[int, str]:
        """Run a command as root; its exit code, and what it prints on both outputs."""
        line = f"{shlex.join(words)} </dev/null 2>&1; printf '\\n%s' $?; exit\n"
        done = subprocess.run(
            [*self._host.within, "bash", "-c", SEND],
            input=line,
            capture_output=True,
            text=True,
            timeout=COMMAND_S,
            check=True,
        )
        text, _, code = done.stdout.rpartition("\n")
        return int(code), text

    def run(self, *words: str) -> str:
        """Likewise, but fail if the command does."""
        code, text = self.attempt(*words)
        assert code == 0, f"{shlex.join(words)}: {text}\nsee {self.log}"
        return text

    def shut_down(self) -> None:
        self.run("systemd-run", "--on-active=1", "--timer-property=AccuracySec=1", "systemctl", "poweroff")
        self._process.wait(BOOT_S)

    def cut_power(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
