"""A pretended rack: a login host and two nodes in network namespaces, with Debian's Slurm. They share one disk."""

import contextlib
import json
import os
import platform
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
from daemon_cluster import ROOT, wait_for
from namespaces import PATHS, Machine, lan, tool

from tests.debian_programs import unpack

SLURM = (ROOT / ".cache/slurm").resolve()
LIBRARIES = SLURM / f"usr/lib/{platform.machine()}-linux-gnu"
ADDRESSES = {"login": "10.43.0.10", "n1": "10.43.0.11", "n2": "10.43.0.12"}
NODES = ("n1", "n2")
AS_HOST = 'hostname "$0"; for f in hosts nsswitch.conf; do mount --bind "$1/$f" /etc/$f; done; shift; exec "$@"'
SETTINGS = """
ClusterName=rack
SlurmctldHost=login({login})
SlurmUser=root
AuthInfo=socket={folder}/munge.sock
PluginDir={libraries}/slurm-wlm
StateSaveLocation={folder}/login
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/login.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
MailProg=/bin/true
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
ReturnToService=2
MessageTimeout=60
KillWait=2
NodeName=n1 NodeAddr={n1} CPUs=2
NodeName=n2 NodeAddr={n2} CPUs=2
PartitionName=train Nodes=n1,n2 Default=YES State=UP
"""


class Rack:
    def __init__(self, folder: Path, machines: dict[str, Machine]) -> None:
        self.folder, self.machines, self.shared = folder, machines, folder / "shared"
        self.processes: list[subprocess.Popen] = []
        self.shared.mkdir()
        named = (f"{address} {name}\n" for name, address in ADDRESSES.items())
        (folder / "hosts").write_text("".join(("127.0.0.1 localhost\n", *named)))
        (folder / "nsswitch.conf").write_text("passwd: files\ngroup: files\nhosts: files\n")
        for name, machine in machines.items():
            machine.add(f"{ADDRESSES[name]}/24")
            (folder / name).mkdir()

    def on(self, host: str, *words: object) -> list[str]:
        """The command that runs ``words`` on a host."""
        slurm = (f"SLURM_CONF={self.folder}/slurm.conf", f"LD_LIBRARY_PATH={LIBRARIES}:{LIBRARIES}/slurm-wlm")
        as_host = (tool("unshare"), "--uts", "--mount", "sh", "-c", AS_HOST, host, self.folder)
        return [*map(str, (*self.machines[host].within, *as_host, "env", *slurm, *words))]

    def start(self, host: str, *words: object) -> subprocess.Popen:
        with (self.folder / "log").open("ab") as log:
            self.processes.append(subprocess.Popen(self.on(host, *words), stdout=log, stderr=log, cwd="/"))
        return self.processes[-1]

    def slurm(self, program: str, *words: str) -> str:
        command = self.on("login", SLURM / "usr/bin" / program, *words)
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout.strip()

    def srun(self, *words: str) -> list[str]:
        return self.on("login", SLURM / "usr/bin/srun", *words)

    def start_slurm(self) -> None:
        folder, programs = self.folder, SLURM / "usr/sbin"
        assert programs.is_dir(), "Slurm is missing; make test-system fetches it"
        (folder / "slurm.conf").write_text(SETTINGS.format(folder=folder, libraries=LIBRARIES, **ADDRESSES))
        (folder / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # else it looks for those of this machine
        (folder / "key").write_bytes(os.urandom(128))
        (folder / "key").chmod(0o600)
        files = (f"--{name}-file={folder}/munge.{name}" for name in ("pid", "seed", "log"))
        munge = (f"--key-file={folder}/key", f"--socket={folder}/munge.sock", *files)
        self.start("login", programs / "munged", "--foreground", "--force", *munge)
        wait_for((folder / "munge.sock").exists, 30, "munge listens")
        self.start("login", programs / "slurmctld-wlm", "-D", "-c")
        wait_for(lambda: "UP" in self.slurm("scontrol", "ping"), 60, "Slurm's controller answers")
        for node in NODES:
            self.start(node, programs / "slurmd-wlm", "-D", "-N", node, "-d", programs / "slurmstepd-wlm")
        wait_for(lambda: self.slurm("sinfo", "-hNo", "%t").split() == ["idle", "idle"], 60, "Slurm's nodes are idle")

    def start_ssh(self) -> list[str]:
        """Start Debian's OpenSSH on the nodes; return what runs a command on the login host, with a key for them."""
        packages = ("openssh-server", "openssh-client", "libwrap0", "libfido2-1", "libcbor0.8")
        home = unpack(self.folder / "ssh", *packages)
        (keys := home / ".ssh").mkdir()
        for name in ("id_ed25519", "host"):
            subprocess.run([home / "usr/bin/ssh-keygen", "-qt", "ed25519", "-N", "", "-f", keys / name], check=True)
        shutil.copy(keys / "id_ed25519.pub", keys / "authorized_keys")
        (keys / "known_hosts").write_text(f"{','.join(NODES)} {(keys / 'host.pub').read_text()}")
        (home / "passwd").write_text(f"root:*:0:0::{home}:/bin/sh\nsshd:*:65533:65534::/run/sshd:/bin/false\n")
        users = f'mount --bind {home}/passwd /etc/passwd; mount -t tmpfs none /run; mkdir /run/sshd; exec "$@"'
        paths = (f"PATH={home}/usr/bin:{PATHS}", f"LD_LIBRARY_PATH={home / LIBRARIES.relative_to(SLURM)}")
        prepared = ("sh", "-c", users, "-", "env", *paths)
        for node in NODES:
            self.start(
                node, *prepared, home / "usr/sbin/sshd", "-Def/dev/null", "-oStrictModes=no", "-h", keys / "host"
            )
            log_in = self.on("login", *prepared, "ssh", "-n", "-oBatchMode=yes", node, "true")
            wait_for(lambda log_in=log_in: subprocess.run(log_in, check=True), 30, f"{node} accepts SSH")
        return self.on("login", *prepared)

    def settings(self, command: list[str], more: str = "processes = 2") -> str:
        return f'[training.launcher]\ncommand = {json.dumps(command)}\nfolder = "{self.shared}"\n{more}\n'

    def running_on(self, host: str) -> list[psutil.Process]:
        listed = subprocess.run(
            [tool("ip"), "netns", "pids", self.machines[host].space], capture_output=True, check=True
        )
        found = []
        for pid in listed.stdout.split():
            with contextlib.suppress(psutil.NoSuchProcess):
                found.append(psutil.Process(int(pid)))
        return found

    def trainers_on(self, host: str) -> list[psutil.Process]:
        found = []
        for process in self.running_on(host):
            with contextlib.suppress(psutil.NoSuchProcess):
                if process.name() == "trainer":
                    found.append(process)
        return found


@contextlib.contextmanager
def pretended_rack(parent: Path) -> Iterator[Rack]:
    (folder := parent / "rack-hosts").mkdir()
    with lan(*ADDRESSES) as machines:
        rack = Rack(folder, machines)
        try:
            yield rack
        finally:
            for process in (running for host in machines for running in rack.running_on(host)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            for process in rack.processes:
                process.wait()
            shutil.rmtree(folder, ignore_errors=True)
