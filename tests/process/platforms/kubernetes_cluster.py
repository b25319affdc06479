"""Kubernetes with two nodes and a pod network, in network namespaces that lead nowhere else.

The programs are conda-forge's, except for containerd, which is Debian's. Each program has its own namespaces for mounts
and processes, so that nothing outlives it. The nodes see cgroups and the kernel's global settings read-only: they
change nothing on this machine, and enforce no limits.
"""

import contextlib
import hashlib
import json
import secrets
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
from daemon_cluster import wait_for
from namespaces import PATHS, Machine, lan, tool

from tests.debian_programs import unpack
from tests.llama_cpp_programs import CACHE, install

VERSION = "1.34.3"
PACKAGES = (
    *(f"kubernetes-{part} =={VERSION}" for part in ("server", "node", "client")),
    "kubernetes-helm ==4.2.0",
    "etcd ==3.4.16",
    "runc ==1.4.1",
    "cni-plugins ==1.3.0",
)
PROGRAMS = CACHE.resolve() / f"kubernetes-{VERSION}"
OUTSIDE = "10.46.0.10"
"""The machine of the control plane, which has no route to pods."""
NODES = {"n1": 1, "n2": 2}
PAUSE = "images.test/pause:1"

CONTAINERD = """
version = 2
root = "{folder}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.internal.v1.tracing"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni = {{ bin_dir = "{programs}/lib/cni", conf_dir = "{folder}/cni" }}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
options = {{ BinaryName = "{folder}/runc" }}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "failSwapOn": False,
    "protectKernelDefaults": True,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "resolvConf": "",
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "1Mi"},
    "localStorageCapacityIsolation": False,
    "volumePluginDir": "/run/plugins",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
}
NODE = """
name=$1 number=$2; shift 2
hostname $name
for one in /run /var/lib /var/log; do mount -t tmpfs none $one; done
mkdir /run/etc /run/work; mount -t overlay none -o lowerdir=/etc,upperdir=/run/etc,workdir=/run/work /etc
for one in $(findmnt --noheadings --list --types cgroup,cgroup2 --output TARGET); do mount -o remount,bind,ro $one; done
mount --bind /proc/sys /proc/sys; mount --bind /proc/sys/net /proc/sys/net; mount -o remount,bind,ro /proc/sys
for one in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do  # what the kubelet insists on
    file=$(mktemp -p /run); echo ${one#*=} > $file; mount --bind $file /proc/sys/${one%=*}
done
echo 1 > /proc/sys/net/ipv4/ip_forward
nft 'add table ip pods; add chain ip pods out { type nat hook postrouting priority 101; }
     add rule ip pods out ip saddr 10.47.0.0/16 ip daddr != 10.47.0.0/16 masquerade'
containerd --config $name/containerd.toml &
for image; do
    said=$(ctr --connect-timeout 60s -n k8s.io images import ${image#*=})  # unpacking NAME ...
    built=$(echo $said | cut -d ' ' -f 2)
    # Kubernetes also looks for the image under the full form of its short name.
    ctr -n k8s.io images tag $built docker.io/library/$built ${image%=*}
done
kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr 10.47.0.0/16 --oom-score-adj 0 \
    --conntrack-max-per-core 0 --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 &
kubelet --config $name/kubelet.json --kubeconfig kubeconfig --cert-dir /run/certs --node-ip 10.46.0.1$number
"""


def run(*words: str | Path, cwd: Path | None = None, text: str = "") -> str:
    done = subprocess.run(words, cwd=cwd, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{words}: {done.stdout[-5000:]}{done.stderr[-5000:]}"
    return done.stdout


def install_programs() -> None:
    if (PROGRAMS / "complete").exists():
        return
    shutil.rmtree(PROGRAMS, ignore_errors=True)
    install(PROGRAMS, *PACKAGES)
    unpack(PROGRAMS / "debian", "containerd", "busybox-static")
    (PROGRAMS / "complete").touch()


def pause_image(folder: Path) -> Path:
    """Write the image whose process holds a pod's namespaces."""
    with tarfile.open(folder / "layer.tar", "w") as layer:
        layer.add(PROGRAMS / "debian/bin/busybox", "busybox")
    digest = hashlib.sha256((folder / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", "1d"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    (folder / "config.json").write_text(json.dumps(config))
    manifest = {"Config": "config.json", "RepoTags": [f"{PAUSE}-built"], "Layers": ["layer.tar"]}
    (folder / "manifest.json").write_text(json.dumps([manifest]))
    run("tar", "-cf", "pause.tar", "layer.tar", "config.json", "manifest.json", cwd=folder)
    return folder / "pause.tar"


class Cluster:
    """Its commands work in the namespace ``atoll``."""

    def __init__(self, folder: Path, machines: dict[str, Machine], stack: contextlib.ExitStack) -> None:
        self.folder, self.machines, self._stack = folder, machines, stack
        path = f"{PROGRAMS}/bin:{PROGRAMS}/debian/usr/bin:{PATHS}"
        self._environment = ("env", "-i", f"PATH={path}", f"HOME={folder}", f"KUBECONFIG={folder}/kubeconfig")

    def type(self, *words: str | Path, text: str = "") -> str:
        """Run ``kubectl`` or ``helm``."""
        return run(*self.machines["outside"].within, *self._environment, *words, text=text)

    def get(self, *what: str) -> Any:
        found = json.loads(self.type("kubectl", "get", *what, "--output=json"))
        return found.get("items", found)

    def add_volume(self, name: str, mode: str, claim: str = "") -> Path:
        """Add a volume that both nodes have, for a claim that exists, or for a new one of the same name."""
        (path := self.folder / "volumes" / name).mkdir(parents=True)
        size = {"storage": "20Gi"}
        everywhere = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        specs = {
            "PersistentVolume": {
                "capacity": size,
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [everywhere]}},
                "claimRef": {"namespace": "atoll", "name": claim or name},
            }
        }
        if not claim:
            specs["PersistentVolumeClaim"] = {"resources": {"requests": size}}
        for kind, spec in specs.items():
            made = {
                "apiVersion": "v1",
                "kind": kind,
                "metadata": {"name": name},
                "spec": spec | {"accessModes": [mode]},
            }
            self.type("kubectl", "create", "--filename=-", text=json.dumps(made))
        return path

    def _start(self, name: str, machine: str, *words: str | Path) -> None:
        # Not `ip netns exec`, which hides the cgroups.
        network = (tool("nsenter"), f"--net=/run/netns/{self.machines[machine].space}")
        apart = ("unshare", "--uts", "--pid", "--kill-child", "--mount-proc")
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(
                [*network, *apart, *self._environment, *words], cwd=self.folder, stdout=log, stderr=log
            )
        self._stack.callback(_end, process)

    def start_control_plane(self) -> None:
        token = secrets.token_hex(16)
        (self.folder / "tokens").write_text(f"{token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", self.folder / "account.key", "2048")
        server = {"server": f"https://{OUTSIDE}:6443", "certificate-authority": "certs/apiserver.crt"}
        kubeconfig = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin", "namespace": "atoll"}}],
        }
        (self.folder / "kubeconfig").write_text(json.dumps(kubeconfig))
        self._start("etcd", "outside", "etcd")
        options = f"""--etcd-servers=http://127.0.0.1:2379 --cert-dir=certs --token-auth-file=tokens
            --advertise-address={OUTSIDE} --authorization-mode=RBAC --service-cluster-ip-range=10.48.0.0/24
            --service-account-key-file=account.key --service-account-signing-key-file=account.key
            --service-account-issuer=test --kubelet-preferred-address-types=InternalIP
            --enable-admission-plugins=OwnerReferencesPermissionEnforcement"""
        self._start("api", "outside", "kube-apiserver", *options.split())
        wait_for(lambda: self.type("kubectl", "get", "--raw=/readyz"), 180, "the API server is ready")
        common = ("--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false")
        own = ("--root-ca-file=certs/apiserver.crt", "--flex-volume-plugin-dir=plugins")
        self._start("controllers", "outside", "kube-controller-manager", *common, *own)
        self._start("scheduler", "outside", "kube-scheduler", *common)

    def start_node(self, name: str, number: int, images: dict[str, Path]) -> None:
        (folder := self.folder / name).mkdir()
        (folder / "containerd.toml").write_text(CONTAINERD.format(folder=folder, pause=PAUSE, programs=PROGRAMS))
        (folder / "kubelet.json").write_text(json.dumps(KUBELET))
        (folder / "runc").write_text('#!/bin/sh\nexec runc --rootless=true "$@"\n')  # it then needs no cgroups
        (folder / "runc").chmod(0o755)
        addresses = {"type": "host-local", "subnet": f"10.47.{number}.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        (folder / "cni").mkdir()
        (folder / "cni/pods.conflist").write_text(json.dumps(network))
        machine = self.machines[name]
        machine.add(f"10.46.0.1{number}/24")
        machine.ip("route", "add", "10.48.0.0/24", "dev", "eth0")
        for other in set(NODES.values()) - {number}:
            machine.ip("route", "add", f"10.47.{other}.0/24", "via", f"10.46.0.1{other}")
        loaded = (f"{tag}={file}" for tag, file in images.items())
        self._start(name, name, "sh", "-euc", NODE, "sh", name, str(number), *loaded)


def _end(process: "subprocess.Popen[bytes]") -> None:
    """Kill the first process of its namespace; ``unshare`` ends when all others have gone."""
    with contextlib.suppress(psutil.NoSuchProcess):
        for first in psutil.Process(process.pid).children():
            first.kill()
    process.wait()


@contextlib.contextmanager
def kubernetes(folder: Path, images: dict[str, Path]) -> Iterator[Cluster]:
    """A cluster whose nodes have these images, as if they had pulled them by name. Its logs stay in ``folder``."""
    install_programs()
    with lan("outside", *NODES) as machines, contextlib.ExitStack() as stack:
        for name in ("default.etcd", *NODES):
            stack.callback(shutil.rmtree, folder / name, ignore_errors=True)
        machines["outside"].add(f"{OUTSIDE}/24")
        cluster = Cluster(folder, machines, stack)
        cluster.start_control_plane()
        images = {PAUSE: pause_image(folder), **images}
        for name, number in NODES.items():
            cluster.start_node(name, number, images)
        nodes = [f"node/{name}" for name in NODES]
        wait_for(lambda: cluster.type("kubectl", "wait", "--for=condition=Ready", *nodes), 300, "the nodes are ready")
        yield cluster
