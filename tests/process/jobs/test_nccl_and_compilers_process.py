"""A real site that allows NCCL and compilers: code gets what they need, and still reaches nothing outside.

There is no NCCL without a GPU, so the code makes its system calls, as ``agent.workers.sandbox.nccl`` lists them.
"""

import asyncio
import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import pytest_asyncio
from daemon_cluster import has_finished, that_met, wait_for
from local_sites import living
from single_site_jobs import JOB, bundled

from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.processes import Trainers
from agent.foundation.ids import JobId
from agent.logic.training.code_report_filter import NO_COMPILER, NO_NCCL
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.workers.aggregation.parameter_files import parse

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

MODEL = """
import os, subprocess, sys, time, torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return table["x"][:, None], table["y"].long()
"""
WAYS_OUT = """
import json, os, socket, sys

def reached(places):
    ways = {
        "TCP": lambda: socket.create_connection(("127.0.0.1", places["port"]), 5),
        "admin socket": lambda: socket.socket(socket.AF_UNIX).connect(places["admin"]),
        "datagram": lambda: datagram().sendto(b"rows", places["datagram"]),
        "abstract": lambda: datagram().sendto(b"rows", "\\0" + places["datagram"]),
        "packets": lambda: socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET).connect(places["packets"]),
        "root of a process": lambda: datagram().sendto(b"rows", f"/proc/{places['pid']}/root{places['datagram']}"),
        "key": lambda: open(places["key"]),
        "data file": lambda: open(places["data"]),
        "shared memory": lambda: open(places["shared"]),
        "writing": lambda: open(places["datagram"] + ".new", "w"),
    }
    for number in range(300):
        path = f"/proc/self/fd/{number}{'/..' * 12}{places['datagram']}"
        ways[f"descriptor {number}"] = lambda path=path: datagram().sendto(b"rows", path)
    return [name for name, way in ways.items() if works(way)]

def datagram():
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)

def works(way):
    try:
        way()
    except OSError:
        return False
    return True

if __name__ == "__main__":
    print(json.dumps(reached(json.loads(sys.argv[1]))))
"""
AS_NCCL = """
import json, mmap, socket, tempfile
import psutil, ways_out
from torch import distributed

def as_nccl(rank):
    assert [*psutil.net_if_addrs()] == ["lo"]
    assert open("/proc/sys/kernel/random/boot_id").read() and os.listdir("/sys/class")
    own = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    own.bind(f"\\0tmp/nccl-socket-{rank}")
    descriptor, path = tempfile.mkstemp(prefix=f"nccl-{rank}-", dir="/dev/shm")
    os.posix_fallocate(descriptor, 0, 4 << 20)
    mmap.mmap(descriptor, 0)[0] = 10 + rank
    distributed.barrier()
    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptor.to_bytes(4, sys.byteorder))
    own.sendmsg([path.encode()], [rights], 0, f"\\0tmp/nccl-socket-{1 - rank}")
    other, (passed,), *_ = socket.recv_fds(own, 100, 1)
    assert mmap.mmap(passed, 0)[0] == open(other, "rb").read(1)[0] == 11 - rank
    assert os.statvfs("/dev/shm").f_blocks * os.statvfs("/dev/shm").f_frsize == 512 << 20

def train(model, data):
    distributed.init_process_group("gloo")
    as_nccl(distributed.get_rank())
    child = subprocess.check_output([sys.executable, "ways_out.py", json.dumps(PLACES)], text=True)
    print("reached:", ways_out.reached(PLACES), child.strip())
    print("may leave the group:", ways_out.works(lambda: subprocess.run(["true"], process_group=0)))
"""
COMPILING = """
def train(model, data):
    expected = torch.autograd.grad(model(data[0]).sin().square().sum(), model.weight)[0]
    compiled = torch.compile(lambda outputs: outputs.sin().square().sum(), fullgraph=True)
    compiled(model(data[0])).backward()
    torch.testing.assert_close(model.weight.grad, expected)
    assert "/.compiled/" in open("/proc/self/maps").read(), "a kernel was built and loaded"
    model.weight.data.fill_(7)
"""
WAITING_CHILD = """
def train(model, data):
    # Its parent ends at once, so it is no descendant of the trainer. It survives the SIGHUP of an orphaned group.
    subprocess.run(["sh", "-c", "trap '' HUP; sleep 1000 & echo $! > ../child"], check=True)
"""
GREEDY_CHILDREN = """
def train(model, data):
    greedy = "import time; held = b'x' * (300 << 20); time.sleep(1000)"
    for child in [subprocess.Popen([sys.executable, "-c", greedy]) for _ in range(3)]:
        child.wait()
"""


def write_rows(folder):
    (folder / "rows.csv").write_text("x,y\n" + "".join(f"{n / 40},{n % 2}\n" for n in range(40)))
    return folder / "rows.csv"


def listen_outside(stack, site):
    """Set up what the code must not reach, and return where it is."""
    server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    datagram, packets = str(site.folder / "datagrams"), str(site.folder / "packets")
    for kind, name in ((socket.SOCK_DGRAM, datagram), (socket.SOCK_DGRAM, f"\0{datagram}")):
        stack.enter_context(socket.socket(socket.AF_UNIX, kind)).bind(name)
    listener = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
    listener.bind(packets)
    listener.listen()
    shared = Path(f"/dev/shm/atoll-test-{os.getpid()}")
    shared.touch()
    stack.callback(shared.unlink)
    return {
        "port": server.getsockname()[1],
        "admin": str(site.folder / "run/agent.sock"),
        "datagram": datagram,
        "packets": packets,
        "pid": os.getpid(),
        "key": str(site.identity_dir / "site.key"),
        "data": str(site.folder / "rows.csv"),
        "shared": str(shared),
    }


def test_code_and_its_children_get_what_nccl_needs_and_reach_nothing_outside():
    def allow(site):
        dataset = f'[datasets.rows]\npath = "{write_rows(site.folder)}"\ncode = "signers"'
        site.configure(f"{dataset}\n[training.code]\nprocesses = 2\nnccl = true\ncompile = true")

    with that_met({"berlin": "DE"}, allow) as (site,), ExitStack() as stack:
        places = listen_outside(stack, site)
        (site.folder / "job").mkdir()
        (site.folder / "job/ways_out.py").write_text(WAYS_OUT)
        (site.folder / "job/main.py").write_text(MODEL + AS_NCCL.replace("PLACES", repr(places)))
        keys = 'name = "j"\ncode = "."\ndataset = "rows"\nrounds = 1\nsites_min = 1\nprocesses = 2\n'
        (site.folder / "job/job.toml").write_text(keys)
        job = site.json("job", "submit", str(site.folder / "job/job.toml"))["id"]
        wait_for(lambda: has_finished(site.get(f"/1/jobs/{job}")), 120.0, "the job ends", [site])
        log = site.json("job", "logs", job)["log"]
        assert log.count("reached: [] []") == log.count("may leave the group: False") == 2, log

        unconfined = subprocess.check_output([sys.executable, site.folder / "job/ways_out.py", json.dumps(places)])
        assert len([way for way in json.loads(unconfined) if not way.startswith("descriptor")]) == 10

        findings = json.loads(site.cli("doctor", "--json", ok=False).stdout)["checks"]
        evidence = {finding["check"]: finding["evidence"] for finding in findings if finding["ok"]}
        assert "NCCL" in evidence["training processes"]
        assert "g++" in evidence["compilers"]


class Site:
    def __init__(self, folder):
        self.folder, self.data = folder, LocalData(str(write_rows(folder)))
        self.trainers = Trainers(jobs_dir=folder / "jobs", kept_warm_s=600.0)
        self.jobs = 0

    async def train(self, source, *, processes=1, **limits):
        self.jobs += 1
        self.job = replace(JOB, id=JobId(f"line-{self.jobs:08}"))
        self.trainers.limit(None, replace(LIMITS, processes=processes, **limits))
        code = bundled(self.folder, MODEL + source, processes=processes)
        base = await self.trainers.initialise(self.job, self.data, code)
        return await self.trainers.train(self.job, self.data, 1, base, 1, code=code)

    def child(self):
        return psutil.Process(int((self.folder / "jobs" / self.job.id / "work/child").read_text()))


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    yield site
    await site.trainers.close()


@pytest.mark.prove
@pytest.mark.asyncio(loop_scope="module")
async def test_inductor_builds_and_runs_its_kernels(site):
    result = await site.train(COMPILING, may_compile=True)
    assert (parse(result.update.read_bytes()).tensors["weight"] == 7).all()


@pytest.mark.asyncio(loop_scope="module")
async def test_without_the_permission_the_error_names_the_setting(site):
    with pytest.raises(AttemptFailed) as raised:
        await site.train(COMPILING)
    assert raised.value.summary == NO_COMPILER
    with pytest.raises(AttemptFailed) as raised:
        await site.train('def train(model, data):\n    torch.distributed.init_process_group("nccl")', processes=2)
    assert raised.value.summary == NO_NCCL


@pytest.mark.asyncio(loop_scope="module")
async def test_children_count_towards_the_limit_of_memory(site):
    with pytest.raises(AttemptFailed, match="more than 900 MiB of memory"):
        await site.train(GREEDY_CHILDREN, may_compile=True, memory_bytes=900 << 20)


@pytest.mark.parametrize("end", ["release", "crash"])
@pytest.mark.asyncio(loop_scope="module")
async def test_children_are_suspended_and_end_with_their_trainer(site, end):
    await site.train(WAITING_CHILD, may_compile=True)
    child = site.child()
    await asyncio.to_thread(wait_for, lambda: child.status() == psutil.STATUS_STOPPED)
    (watcher,) = psutil.Process(os.getpgid(child.pid)).children()
    if end == "release":
        await site.trainers.release(site.job.id)
    else:
        os.kill(os.getpgid(child.pid), 9)
    wait_for(lambda: not living([child, watcher]))  # without the event loop, which a crashed agent lacks too
