"""Five real sites under load get a new version, one after the other."""

import http.client
import json
import sqlite3
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field

import numpy as np
import pytest
from daemon_cluster import Daemon, that_met, wait_for
from installed_machine import InstalledMachine
from serving_site import times_model
from tritonclient import grpc

from agent.config.read import load
from agent.installer import installer
from agent.logic.site.restored_state import PLAIN_JOBS_KEY
from tests.unit.cli.debian_packages import package

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

NAMES = ("berlin", "munich", "bremen", "paris", "rome")
REQUEST = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [2], "data": [1.0, 2.0]}]})


@dataclass
class Load:
    """A client at each site, which asks it and no other."""

    answers: Counter[str] = field(default_factory=Counter)
    """By site."""
    lost: list[str] = field(default_factory=list)
    is_over: threading.Event = field(default_factory=threading.Event)

    def ask(self, site: Daemon) -> None:
        connection = http.client.HTTPConnection(site.http, timeout=60)
        while not self.is_over.wait(0.15):
            try:
                connection.request("POST", "/v2/models/m/infer", REQUEST)
                answer = connection.getresponse()
                text = answer.read().decode()
            except OSError as error:
                self.lost.append(f"{site.name}: {error!r}")
                continue
            self.answers[site.name] += 1
            if answer.status != 200:
                self.lost.append(f"{site.name}: {text}")
        connection.close()

    def ask_by_grpc(self, site: Daemon) -> None:
        given = grpc.InferInput("x", [2], "FP32")
        given.set_data_from_numpy(np.array([1.0, 2.0], np.float32))
        with grpc.InferenceServerClient(f"{site.host}:8001") as client:
            while not self.is_over.wait(0.05):
                try:
                    client.infer("m", [given], client_timeout=60)
                except grpc.InferenceServerException as error:
                    self.lost.append(f"{site.name} by gRPC: {error}")
                self.answers[f"{site.name} by gRPC"] += 1


@pytest.fixture(scope="module")
def machines() -> Iterator[list[InstalledMachine]]:
    found: list[InstalledMachine] = []
    with that_met(dict.fromkeys(NAMES, "DE"), lambda site: found.append(InstalledMachine(site))) as sites:
        first = sites[0]
        first.cli("model", "push", str(times_model(first.folder, 2)), "--name", "m", "--everywhere")
        for machine in found:
            machine.begin()
        yield found
        for machine in found:
            machine.end()


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installer, "LOOK_S", 0.2)


def versions(machines: list[InstalledMachine]) -> Counter[str]:
    found = [machine.site.get("/1/upgrade")["version"] for machine in machines]
    return Counter(found)


def test_five_sites_are_upgraded_and_no_request_is_lost(machines: list[InstalledMachine]) -> None:
    sites = [machine.site for machine in machines]
    first = sites[0]
    drained = sites[2]
    drained.cli("drain", "--keep")
    load = Load()
    clients = [threading.Thread(target=load.ask, args=(site,)) for site in sites]
    clients += [threading.Thread(target=load.ask_by_grpc, args=(site,)) for site in sites[-2:]]
    for client in clients:
        client.start()
    try:
        file = package(first.folder / "atoll.deb", "0.2.0")
        first.cli("upgrade", str(file), "--all", "--waves", "20,60", "--observe", "2s")
        wait_for(lambda: versions(machines) == {"0.2.0": 5}, 300, "all have it", sites)
    finally:
        load.is_over.set()
        for client in clients:
            client.join()
    assert Counter(load.lost) == {}
    assert min(load.answers[name] for name in (*NAMES, "rome by gRPC")) > 50
    assert drained.wait_ready().get("/1/status")["state"] == "draining"
    told = first.cli("upgrade", "status").stdout
    assert "this site runs Atoll 0.2.0" in told


def test_a_site_with_an_open_step_keeps_its_version_and_names_the_step(machines, monkeypatch) -> None:
    first, machine = machines[0].site, machines[1]
    site = machine.site
    site.cli("app", "token", "create", "shop", "--scope", "infer:m")
    decided = site.config.read_text()
    site.config.write_text(decided.replace('http_tokens = "never"', ""))
    start = site.start

    def start_as_after_0_6() -> Daemon:
        with closing(sqlite3.connect(load(site.config).store_path)) as database, database:
            database.execute("DELETE FROM meta WHERE key = ?", (PLAIN_JOBS_KEY,))
        return start()

    monkeypatch.setattr(site, "start", start_as_after_0_6)

    def status() -> str:
        return site.cli("upgrade", "status").stdout

    first.cli("upgrade", str(package(first.folder / "next.deb", "0.3.0")), "--sites", site.name, "--observe", "1s")
    wait_for(lambda: 'set http_tokens = "auto" in [listen]' in status(), 120, "it names the step", [site])
    assert "this site runs Atoll 0.2.0" in status()
    site.config.write_text(decided)
    wait_for(lambda: first.cli("upgrade", "resume", "--again"), 60, "the upgrade starts again", [first])
    wait_for(lambda: "this site runs Atoll 0.3.0" in status(), 120, "it has the version", [site])
