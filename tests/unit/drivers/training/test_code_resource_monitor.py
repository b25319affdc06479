"""Limits of jobs' own code; tests/process exceeds them."""

import os
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.drivers.hardware.sysfs_facts import available_memory_bytes
from agent.drivers.training import code_resource_monitor
from agent.drivers.training.code_resource_monitor import LIMITS, CodeWatch, _queued_bytes, share_done


def test_progress_follows_the_expected_time_and_never_ends():
    shares = [share_done(done) for done in (0.0, 0.5, 0.9, 1.0, 2.0, 50.0, 5000.0)]
    assert shares[:3] == [0.0, 0.5, pytest.approx(0.9)]
    assert shares == sorted(set(shares))
    assert shares[-1] < 1.0


@pytest.fixture
def any_threads(monkeypatch):
    """For tests that watch this process, in which the libraries of earlier tests may have left many threads."""
    monkeypatch.setattr(code_resource_monitor, "THREADS_MAX", 1 << 20)


@pytest.mark.usefixtures("any_threads")
def test_what_a_process_uses_is_read_and_compared(tmp_path):
    folder = tmp_path / "work"
    folder.mkdir()
    (folder / "file").write_bytes(bytes(1 << 20))
    limits = replace(LIMITS, memory_bytes=1 << 40, disk_bytes=2 << 20)
    watch = CodeWatch([os.getpid()], folder, limits, 1, 0.0)
    first = watch._look()
    assert first.files == 1
    assert first.files_bytes >= 1 << 20
    assert first.memory_bytes > 1 << 20
    assert watch._exceeded(first, first, 1.0) == ""
    (tmp_path / "elsewhere").write_bytes(bytes(2 << 20))
    assert "disk_mib" in watch._exceeded(first, watch._look(), 1.0)
    several = CodeWatch([os.getpid()] * 3, folder, limits, 1, 0.0)
    assert several._look().threads == 3 * first.threads
    watch.cpu_s = 60.0
    assert "threads" in watch._exceeded(first, first, 20.0)
    assert watch._exceeded(first, first, 58.0) == ""


def test_what_was_sent_and_not_read_counts_as_memory(tmp_path):
    (tmp_path / "tcp").write_text(
        "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n"
        "   0: 0100007F:733C 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n"
        "   1: 0100007F:733C 0100007F:A5E2 01 00000010:000186A0 00:00000000 00000000     0\n"
    )
    assert _queued_bytes(tmp_path) == 100_016


def test_memory_that_processes_share_counts_once(tmp_path):
    (tmp_path / "work").mkdir()
    program = """if True:
        import os, sys
        kept, pids = b"x" * (60 << 20), [os.getpid()]
        for _ in range(3):
            if not (pid := os.fork()):
                sys.stdin.read()
                os._exit(0)
            pids.append(pid)
        print(*pids, flush=True)
        sys.stdin.read()
    """
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        pids = list(map(int, parent.stdout.readline().split()))
        limits = replace(LIMITS, memory_bytes=100 << 20)
        watch = CodeWatch(pids, tmp_path / "work", limits, 1, 0.0)
        used, again = (watch._look().memory_bytes for _ in range(2))
        parent.stdin.close()
    assert len(pids) == 4
    assert 60 << 20 < used < 100 << 20
    assert again == pytest.approx(used, rel=0.1)


@pytest.mark.parametrize(("processors", "processes", "usual"), [(2, 1, 256), (192, 1, 3 * 96 + 192), (128, 8, 8 * 160)])
def test_the_limit_of_threads_grows_with_cores_and_processes(processors, processes, usual, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: processors)
    watch = CodeWatch([os.getpid()] * processes, tmp_path, replace(LIMITS, memory_bytes=1 << 40), processors // 2, 0.0)
    first = watch._look()
    assert watch._exceeded(first, replace(first, threads=usual), 1.0) == ""
    assert "has started more than" in watch._exceeded(first, replace(first, threads=2 * usual), 1.0)


@pytest.mark.parametrize(
    ("assured", "setting"), [("assured_memory_bytes", "memory_mib"), ("assured_disk_bytes", "disk_mib")]
)
@pytest.mark.usefixtures("any_threads")
def test_more_than_is_assured_is_lent_only_while_the_machine_has_room(tmp_path, monkeypatch, assured, setting):
    (tmp_path / "file").write_bytes(bytes(1 << 20))

    def excess(assured_bytes, free_bytes):
        monkeypatch.setattr(code_resource_monitor, "available_memory_bytes", lambda: free_bytes)
        monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
        limits = replace(LIMITS, memory_bytes=1 << 40, **{assured: assured_bytes})
        watch = CodeWatch([os.getpid()], tmp_path, limits, 1, 0.0)
        use = watch._look()
        return watch._exceeded(use, use, 1.0)

    assert excess(1000, 1 << 20).endswith(f"cannot spare now; the limit is [training.code] {setting}")
    assert excess(1000, 1 << 50) == excess(1 << 40, 1 << 20) == excess(None, 1 << 20) == ""


def test_available_memory_is_that_of_the_machine_or_of_the_control_group(tmp_path):
    assert available_memory_bytes(tmp_path) is None
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/meminfo").write_text("MemTotal:  900 kB\nMemAvailable:   500 kB\n")
    assert available_memory_bytes(tmp_path) == 500 << 10
    (tmp_path / "proc/self/cgroup").write_text("0::/atoll\n")
    (group := tmp_path / "sys/fs/cgroup/atoll").mkdir(parents=True)
    (group / "memory.max").write_text("9000\n")
    (group / "memory.stat").write_text("anon 5000\nfile 3000\nshmem 1000\nanon_thp 2000\n")
    assert available_memory_bytes(tmp_path) == 3000
