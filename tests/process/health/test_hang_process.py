"""A hanging process of a site is replaced, and other sites answer meanwhile."""

import os
import signal
import socket
from collections.abc import Iterator

import pytest
from daemon_cluster import Daemon, found, running, scratch, that_met, wait_for
from geventhttpclient.response import HTTPConnectionClosed
from inference_client import served_by
from serving_models import MAGIKA
from tritonclient.utils import InferenceServerException

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]


@pytest.fixture(scope="module")
def two() -> Iterator[list[Daemon]]:
    with that_met({"berlin": "DE", "paris": "DE"}) as sites:
        sites[0].cli("model", "push", str(MAGIKA), "--name", "magika", "--version", "1", "--sites", "berlin,paris")
        wait_for(lambda: all(site.model("magika", "1")["state"] == "ready" for site in sites))
        yield sites


def answered(site: Daemon) -> str:
    """The site that answered; empty if none did."""
    try:
        return served_by(site)
    except (InferenceServerException, HTTPConnectionClosed, OSError):
        return ""


def restarts(site: Daemon, name: str) -> int:
    rows = site.get("/1/status")["processes"]
    return next(int(row["restarts"]) for row in rows if row["name"] == name)


def test_while_the_model_worker_hangs_another_site_answers(two: list[Daemon]) -> None:
    berlin = two[0]
    before = restarts(berlin, "model-worker")
    os.kill(berlin.pid_of("model-worker"), signal.SIGSTOP)
    assert wait_for(lambda: answered(berlin), 30, "an answer", two)
    wait_for(lambda: answered(berlin) == "berlin", 30, "at home again", two)
    assert restarts(berlin, "model-worker") == before + 1
    berlin.wait_for_log("hangs and is ended: it was stopped by a signal")


def test_a_gateway_that_hangs_gives_its_port_to_the_next(two: list[Daemon]) -> None:
    berlin = two[0]
    hung = berlin.pid_of("gateway")
    os.kill(hung, signal.SIGSTOP)
    wait_for(lambda: answered(berlin) == "berlin", 30, "answers again", two)
    assert berlin.pid_of("gateway") != hung


def heard(manager: socket.socket) -> int:
    """Datagrams until none comes in time."""
    for count in range(1000):
        try:
            manager.recv(4096)
        except TimeoutError:
            return count
    return 1000


def test_the_service_manager_hears_of_a_control_process_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    with scratch() as folder, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        path = folder / "notify"
        manager.bind(str(path))
        manager.settimeout(60)
        site = found(folder, "berlin")
        monkeypatch.setenv("NOTIFY_SOCKET", str(path))
        monkeypatch.setenv("WATCHDOG_USEC", "1000000")
        with running(site):
            site.start().wait_ready()
            for _ in range(3):
                while manager.recv(4096) != b"WATCHDOG=1":
                    pass
            assert site.process is not None
            site.process.send_signal(signal.SIGSTOP)
            manager.settimeout(1.5)  # three times as long as it may be silent
            assert heard(manager) < 10, "silence, after what was on its way"
            site.process.send_signal(signal.SIGCONT)
            manager.settimeout(60)
            assert manager.recv(4096)
