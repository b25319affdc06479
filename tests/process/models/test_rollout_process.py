"""Rollouts at three real sites under load: a good version, a wrong one, and one that fails."""

import http.client
import json
import threading
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from daemon_cluster import Daemon, that_met, wait_for
from onnx import TensorProto, helper
from page_client import viewer
from serving_site import save_model, times_model

from agent.logic.catalog.rollout_checks import ERRORS_OF_MIN

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]

TERMS = """
[deployment.m]
version = "1"

[deployment.m.rollout]
waves = [33, 66]
observe_s = 6
"""
REQUEST = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [2], "data": [1.0, 2.0]}]}


def failing(folder: Path) -> Path:
    """A model that loads and fails on whatever it is asked."""
    return save_model(
        folder / "failing.onnx",
        [helper.make_node("Reshape", ["x", "to"], ["y"])],
        [("x", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
        [helper.make_tensor("to", TensorProto.INT64, [1], [7777])],
    )


def renamed(folder: Path) -> Path:
    """A model whose input has another name than the one that clients send."""
    return save_model(
        folder / "renamed.onnx",
        [helper.make_node("Neg", ["z"], ["y"])],
        [("z", TensorProto.FLOAT, ["n"])],
        [("y", TensorProto.FLOAT, ["n"])],
    )


@dataclass
class Load:
    """One client at each site that never stops; what it was answered, by version and status."""

    sites: list[Daemon]
    seen: Counter[tuple[str, str, int]] = field(default_factory=Counter)
    """Site, what 1.0 became, status."""
    texts: set[str] = field(default_factory=set)
    is_over: threading.Event = field(default_factory=threading.Event)
    threads: list[threading.Thread] = field(default_factory=list)

    def start(self) -> None:
        for site in self.sites:
            thread = threading.Thread(target=self._ask, args=(site,))
            thread.start()
            self.threads.append(thread)

    def stop(self) -> None:
        self.is_over.set()
        for thread in self.threads:
            thread.join()

    def take(self) -> Counter[tuple[str, str, int]]:
        seen, self.seen = self.seen, Counter()
        return seen

    def take_until_back(self) -> Counter[tuple[str, str, int]]:
        """Take all until each site answers with version 2: its gateway learns after its control process."""
        before = self.take()
        wait_for(
            lambda: all(self.seen[site.name, "2.0", 200] for site in self.sites),
            10,
            "the gateways are back",
            self.sites,
        )
        return before + self.take()

    def _ask(self, site: Daemon) -> None:
        body = json.dumps(REQUEST)
        connection = http.client.HTTPConnection(site.http, timeout=60)
        while not self.is_over.is_set():
            connection.request("POST", "/v2/models/m/infer", body)
            answer = connection.getresponse()
            told = json.loads(answer.read())
            value = str(told["outputs"][0]["data"][0]) if answer.status == 200 else "-"
            if answer.status != 200:
                self.texts.add(told["error"])
            self.seen[site.name, value, answer.status] += 1
            time.sleep(0.04)
        connection.close()


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met(dict.fromkeys(("berlin", "munich", "bremen"), "DE")) as every:
        berlin = every[0]
        push(berlin, times_model(berlin.folder, 1), "1", "--everywhere")
        (berlin.folder / "terms.toml").write_text(TERMS)
        berlin.cli("apply", str(berlin.folder / "terms.toml"))
        yield every


@pytest.fixture
def load(sites: list[Daemon]) -> Iterator[Load]:
    load = Load(sites)
    load.start()
    yield load
    load.stop()


def push(site: Daemon, file: Path, version: str, *more: str) -> str:
    words = ("model", "push", str(file), "--name", "m", "--version", version)
    return site.cli(*words, *more).stdout


def golden(site: Daemon, factor: float) -> Path:
    """Write the golden question of a model that multiplies by ``factor``."""
    outputs = [{"name": "y", "datatype": "FP32", "shape": [2], "data": [factor, 2 * factor]}]
    file = site.folder / "golden.json"
    file.write_text(json.dumps({**REQUEST, "outputs": outputs}))
    return file


def row(site: Daemon) -> dict[str, Any]:
    (found,) = site.get("/1/rollouts", model="m")["rollouts"]
    return dict(found)


def stages(sites: list[Daemon], version: str) -> list[str]:
    rows = [row for site in sites for row in site.get("/1/rollouts", model="m")["rollouts"]]
    return sorted(row["here"]["stage"] for row in rows if row["version"] == version)


def failed_counts(sites: list[Daemon]) -> set[tuple[int, int]]:
    """Requests and errors of the site where the version has failed, wherever these sites show them."""
    rows = [site for found in map(row, sites) for wave in ([found["here"]], *found["waves"]) for site in wave]
    return {(entry["requests"], entry["errors"]) for entry in rows if entry["stage"] == "failed"}


def test_a_good_version_reaches_all_and_no_request_fails(sites: list[Daemon], load: Load) -> None:
    berlin = sites[0]
    file = golden(berlin, 2.0)
    told = push(berlin, times_model(berlin.folder, 2), "2", "--everywhere", "--golden", str(file))
    assert "it is rolled out in waves" in told
    wait_for(lambda: stages(sites, "2") == ["trying", "waiting", "waiting"], 20, "one begins", sites)
    berlin.cli("rollout", "pause", "m")
    first = next(site for site in sites if row(site)["here"]["stage"] != "waiting")
    wait_for(lambda: row(first)["here"]["stage"] == "passed", 20, "it passes", sites)
    assert stages(sites, "2") == ["passed", "waiting", "waiting"], "the pause holds the others"
    assert "the rollout is paused" in berlin.cli("rollout", "status", "m").stdout + str(
        [row(site)["here"]["waiting"] for site in sites]
    )
    berlin.cli("rollout", "resume", "m")
    wait_for(lambda: stages(sites, "2") == ["ended"] * 3, 40, "it ends", sites)
    load.take()
    wait_for(lambda: sum(load.seen.values()) > 30, 20, "some more are answered", sites)
    load.stop()
    assert {(value, status) for _, value, status in load.seen} == {("2.0", 200)}
    assert load.texts == set()


def test_a_version_that_answers_its_golden_question_wrongly_serves_nobody(sites: list[Daemon], load: Load) -> None:
    berlin = sites[0]
    file = golden(berlin, 3.0)
    push(berlin, times_model(berlin.folder, 4), "3", "--everywhere", "--golden", str(file), "--no-check")
    wait_for(lambda: stages(sites, "3") == ["failed", "stopped", "stopped"], 10, "all know", sites)
    reasons = " ".join(row(site)["here"]["reason"] for site in sites)
    assert "fails its smoke test (golden question): output 'y' differs by 2" in reasons
    # It may have stopped on the word of the third site, which does not name the gate.
    wait_for(lambda: "refused" in str(row(berlin)["waves"]), 10, "berlin knows why", sites)
    told = berlin.cli("rollout", "status", "m").stdout
    assert "version 3 in place of 2" in told
    assert "refused" in told
    load.stop()
    assert {(value, status) for _, value, status in load.seen} == {("2.0", 200)}
    assert "the rollout of m:3 was taken back" in berlin.cli("status").stdout
    page = viewer(berlin)
    wait_for(lambda: all(site["version"] for site in page("/data/sites")["sites"]), 60, "all have reported", sites)
    shown = page("/data/sites")
    assert shown["fleet_problems"] == ["the rollout of m:3 was taken back"]
    assert "m:3" not in str([site["causes"] for site in shown["sites"] + page("/data/upgrade")["sites"]])
    refused = berlin.cli("rollout", "resume", "m", ok=False)
    assert "has failed" in refused.stderr


def test_a_version_that_fails_is_taken_back_and_hits_its_wave_alone(sites: list[Daemon], load: Load) -> None:
    berlin = sites[0]
    push(berlin, failing(berlin.folder), "4", "--everywhere")
    wait_for(lambda: stages(sites, "4") == ["failed", "stopped", "stopped"], 30, "all back", sites)
    before = load.take_until_back()
    hit = {site for site, _, status in before if status != 200}
    (failed,) = (site for site in sites if row(site)["here"]["stage"] == "failed")
    assert hit == {failed.name}
    assert "requests failed" in row(failed)["here"]["reason"]
    wait_for(lambda: sum(load.seen.values()) > 30, 20, "some more are answered", sites)
    load.stop()
    assert {(value, status) for _, value, status in load.seen} == {("2.0", 200)}
    errors, _, requests, *_ = row(failed)["here"]["reason"].split()
    counted = {(int(requests), int(errors))}
    wait_for(lambda: failed_counts(sites) == counted, 10, "all show its requests", sites)
    failed.stop()
    failed.start().wait_ready()
    wait_for(lambda: row(failed)["here"]["stage"] == "failed", 10, "it remembers", sites)
    assert failed_counts([failed]) == counted


def test_a_version_with_other_inputs_than_clients_send_is_taken_back(sites: list[Daemon], load: Load) -> None:
    berlin = sites[0]
    names = [site.name for site in sites]
    wait_for(
        lambda: all(load.seen[name, "2.0", 200] > ERRORS_OF_MIN for name in names),
        20,
        "there is something to compare with",
        sites,
    )
    # Sites that miss the restarted one would cut other waves, and two would begin.
    wait_for(lambda: all(site.alive() == set(names) for site in sites), 20, "all meet", sites)
    push(berlin, renamed(berlin.folder), "5", "--everywhere")
    wait_for(lambda: stages(sites, "5") == ["failed", "stopped", "stopped"], 30, "all back", sites)
    reasons = " ".join(row(site)["here"]["reason"] for site in sites)
    assert "requests do not fit it (status 400)" in reasons
    ((requests, errors),) = failed_counts(sites)
    assert f"{errors} of {requests} requests do not fit" in reasons
    load.take_until_back()
    wait_for(lambda: sum(load.seen.values()) > 30, 20, "some more are answered", sites)
    load.stop()
    assert {(value, status) for _, value, status in load.seen} == {("2.0", 200)}


def test_the_requests_of_a_site_that_only_forwards_measure_the_new_version(sites):
    berlin, _, bremen = sites
    terms = berlin.folder / "terms.toml"
    deployment = '[deployment.m]\nversion = "2"\nsites = ["berlin", "munich"]\n'
    for rollout in "", "[deployment.m.rollout]\nwaves = [50]\nobserve_s = 2\nerror_rate_max = 0.05\n":
        terms.write_text(deployment + rollout)
        berlin.cli("apply", str(terms), "--yes")
    load = Load([bremen])
    load.start()
    try:
        push(berlin, times_model(berlin.folder, 6), "6")
        wait_for(lambda: stages(sites[:2], "6") == ["ended", "ended"], 90, "it is measured", sites)
    finally:
        load.stop()
    assert [check["result"] for check in row(berlin)["checks"]] == ["passed"]
    assert {status for _, _, status in load.seen} == {200}


def test_a_push_warns_of_a_ratio_that_no_site_can_measure_and_no_rollback_returns_to_that_version(sites):
    berlin = sites[0]

    def push_quiet(factor):
        file = times_model(berlin.folder, factor)
        return berlin.cli("model", "push", str(file), "--name", "quiet", "--version", str(factor))

    push_quiet(1)
    terms = berlin.folder / "quiet.toml"
    terms.write_text('[deployment.quiet]\nversion = "1"\nrollout.p99_ratio_max = 1.5\n')
    berlin.cli("apply", str(terms))
    assert "quiet:1 had at most 0 of the 100 requests" in push_quiet(2).stderr
    assert '"2" -> "1"' in berlin.cli("rollback", "deployment", "quiet").stdout
    assert "is unchanged" in berlin.cli("rollback", "deployment", "quiet").stdout
    assert berlin.get("/1/rollouts/baseline?model=m&version=2")["requests"] > 0
