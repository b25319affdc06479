"""Each kind of model goes through each kind of failure, while a hub tries it in a rollout and clients ask a tower.

The workers are real. A hang is a stopped process, and a crash is a signal while the process runs a request.
"""

import os
import re
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
from daemon_cluster import patient, that_met, wait_for
from failing_models import BASE, CASES, ROWS, FailingServer, chat
from serving_site import times_model

from agent.drivers.processes.shared_memory import SharedSlots
from agent.logic.catalog.rollout_checks import ERRORS_OF_MIN
from agent.logic.serving.named.model_names import load_version
from agent.logic.serving.outlier_detection import FAILURES_IN_A_ROW
from agent.wire.gateway_control_messages import model_key
from agent.wire.model_kinds import FOLDER_KINDS, KINDS
from tests.llama_cpp_programs import program

pytestmark = [pytest.mark.process, pytest.mark.timeout(1200)]

SETTINGS = """
[serving]
workers = 1
threads = 1
[serving.code]
allowed = "signers"
processes = 1
[serving.llama_server]
program = "{program}"
[upstreams.rack]
url = "{url}"
[datasets.sizes]
path = "{rows}"
code = "signers"
"""
TERMS = """
[deployment.{name}]
version = "{version}"
sites = ["hub"]
[deployment.{name}.rollout]
observe_s = 3600
error_rate_max = {error_rate}
"""


@pytest.fixture(scope="module")
def server():
    with FailingServer() as made:
        yield made


@pytest.fixture(scope="module")
def sites(server):
    def settings(site):
        if site.name == "hub":
            rows = site.folder / "sizes.csv"
            rows.write_text(ROWS)
            site.configure(SETTINGS.format(program=program(), url=server.url, rows=rows))

    with that_met({"hub": "DE", "tower": "DE"}, settings) as both:
        yield both


class Trial:
    """The rollouts of one kind's model."""

    def __init__(self, kind, sites, server, client):
        self.kind = kind
        self.name = kind.name
        self.case = CASES[kind.name]
        self.sites = sites
        self.hub, self.tower = sites
        self.server = server
        self.client = client
        self.version = "1"

    @property
    def worker_version(self):
        return load_version(self.version) if self.kind.is_attached else self.version

    def publish(self, folder):
        """The first version is the cheapest one that has the same routes."""
        first = ("first", "--upstream", "rack") if self.kind.takes_text else (str(times_model(folder, 1)),)
        self.hub.cli("model", "push", *first, "--name", self.name, "--sites", "hub", "--no-check")
        self.tolerate(FAILURES_IN_A_ROW)
        (folder / "second").mkdir()
        self.version = self.case.publish(self.hub, folder / "second")

    def tolerate(self, errors):
        terms = self.hub.folder / "terms.toml"
        terms.write_text(TERMS.format(name=self.name, version=self.version, error_rate=errors / ERRORS_OF_MIN))
        self.hub.cli("apply", str(terms))

    def wait(self, condition, what):
        return wait_for(condition, 40, what, self.sites)

    def rollout(self):
        (row,) = self.hub.get("/1/rollouts", model=self.name)["rollouts"]
        return row["here"]

    def state(self):
        return self.hub.model(self.name, self.worker_version)["state"]

    def begin(self, tolerated_errors):
        self.tolerate(tolerated_errors)
        if self.rollout()["stage"] == "failed":
            self.hub.cli("rollout", "resume", self.name, "--again")
        self.wait(lambda: self.rollout()["stage"] == "trying", "the hub tries the version")
        for version in (self.version, self.worker_version):
            self.wait_until_served(version)

    def wait_until_served(self, version):
        url = f"http://{self.tower.http}/v2/models/{self.name}/versions/{version}/ready"
        self.wait(lambda: self.client.get(url).raise_for_status(), f"version {version} is served")

    def check_healthy(self):
        self.wait(lambda: self.ask(self.case.good).raise_for_status(), "it answers")
        self.wait(lambda: self.state() == "ready", "it is shown as ready")
        if self.kind.takes_text:
            before = self.count_tokens()
            usage = self.ask(self.case.good).json()["usage"]
            assert self.count_tokens() - before == usage["total_tokens"]
        assert self.rollout()["stage"] == "trying"

    def ask(self, content, headers=None, *, stream=False):
        path = f"/v2/models/{self.name}/versions/{self.version}/ask"
        if self.kind.takes_text:
            path = "/v1/chat/completions"
            content = content | {"model": f"{self.name}:{self.version}"}
        request = self.client.build_request("POST", f"http://{self.tower.http}{path}", json=content, headers=headers)
        return self.client.send(request, stream=stream)

    def read_metric(self, site, start):
        """Return the sum of the samples that begin with this pattern."""
        metrics = self.client.get(f"http://{site.host}:8002/metrics").text
        return sum(map(int, re.findall(rf"^{start}.* (\d+)$", metrics, re.MULTILINE)))

    def count_failures(self, site, reason):
        return self.read_metric(site, f'nv_inference_request_failure{{model="{self.name}",.*reason="{reason}"')

    def count_tokens(self):
        return sum(self.read_metric(site, "atoll_application_(?:prompt|answer)_tokens_total") for site in self.sites)

    @contextmanager
    def counted_as(self, reason):
        """Both sites count a failure of the block in this way."""
        before = {site: self.count_failures(site, reason) for site in self.sites}
        yield
        for site in self.sites:
            self.wait(lambda site=site: self.count_failures(site, reason) > before[site], f"{site.name} counts it")

    def check_shown_as_failing(self):
        self.wait(lambda: self.state() == "failing", "it is shown as failing")
        assert self.rollout()["stage"] == "trying"

    def check_gone_back(self):
        self.wait(lambda: self.rollout()["stage"] == "failed", "the rollout fails")
        assert re.search("requests failed|SIGSEGV", self.rollout()["reason"])
        self.wait_until_served("1")
        self.wait(self.is_unloaded, "the failed version is no longer shown as ready")

    def is_unloaded(self):
        rows = self.hub.get("/1/status")["models"]
        return {row["version"] for row in rows if row["name"] == self.name and row["state"] == "ready"} == {"1"}

    def find_process(self):
        """Return the process that computes, which also shows that the model is of its kind."""
        name = "model-worker" if self.kind.is_shared else f"{self.kind.name} {self.name}:{self.worker_version}"
        worker = psutil.Process(self.hub.pid_of(f"gguf {BASE}:1" if self.kind.is_adapter else name))
        return worker.children()[0] if self.kind.settings == "engine" else worker

    @contextmanager
    def hanging(self):
        if self.kind.needs_upstream:
            self.server.is_awake.clear()
            resume = self.server.is_awake.set
        else:
            process = self.find_process()
            suspend(process)
            resume = process.resume
        try:
            yield
        finally:
            with suppress(psutil.NoSuchProcess):  # the site has ended it
                resume()

    @contextmanager
    def watching_runs(self):
        """Yield a function that says whether the model runs a request, as its worker tells the gateway."""
        key = model_key(self.name, self.worker_version)
        with ExitStack() as stack:
            memories = []
            for link in Path(f"/proc/{self.hub.pid_of('gateway')}/fd").iterdir():
                with suppress(FileNotFoundError):
                    if "atoll-slots" in str(link.readlink()):
                        memories.append(stack.enter_context(closing(SharedSlots(os.open(link, os.O_RDWR)))))
            yield lambda: any(key in memory.running() for memory in memories)

    def interrupt(self, content, signal_number, *, in_stream):
        """Ask until the process is caught at work, and send it the signal; return the response to that request."""
        process = self.find_process()
        until = time.monotonic() + patient(60)
        with self.watching_runs() as is_running, ThreadPoolExecutor(1) as threads:
            while time.monotonic() < until:
                asking = threads.submit(self.ask, content, stream=in_stream)
                if in_stream:
                    asking.result()  # the headers come with the first piece
                while not (asking.done() or is_running()):
                    time.sleep(0.0001)
                suspend(process)
                if self.kind.settings == "engine":
                    time.sleep(0.5)  # its worker may still pass on a finished answer
                is_caught = is_running()
                if is_caught:
                    process.send_signal(signal_number)
                with suppress(psutil.NoSuchProcess):
                    process.resume()
                response = asking.result()
                response.read()
                if is_caught:
                    return response
        raise AssertionError("the process was never caught at work")


def suspend(process):
    process.suspend()
    while process.status() != psutil.STATUS_STOPPED:
        time.sleep(0.001)


@pytest.fixture(scope="module")
def trial(request, sites, server, tmp_path_factory):
    with httpx.Client(timeout=patient(90), trust_env=False) as client:
        made = Trial(KINDS[request.param], sites, server, client)
        made.publish(tmp_path_factory.mktemp(made.name))
        yield made


def errors(trial):
    """No good request comes first: an ONNX model that has answered one blames its errors on the input."""
    trial.begin(FAILURES_IN_A_ROW)
    with trial.counted_as("BACKEND"):
        for _ in range(FAILURES_IN_A_ROW):
            response = trial.ask(trial.case.failing)
            assert (response.status_code, "error" in response.json()) == (500, True), response.text
    trial.check_shown_as_failing()
    assert trial.ask(trial.case.failing).status_code == 500


def hang(trial):
    """A server hangs long enough to be shown as failing.

    A worker goes on sooner: after 3 s its site would end it, and would rightly not blame the model for the signal.
    """
    trial.begin(ERRORS_OF_MIN)
    trial.check_healthy()
    deadline = {"Atoll-Deadline-Ms": "4000" if trial.kind.passes_through else "2000"}
    count = FAILURES_IN_A_ROW if trial.kind.passes_through else 1
    with trial.counted_as("CANCELED"), trial.hanging(), ThreadPoolExecutor() as threads:
        asking = [threads.submit(trial.ask, trial.case.good, deadline) for _ in range(count)]
        for future in asking:
            assert future.result().status_code == 504, future.result().text
        if trial.kind.passes_through:
            trial.check_shown_as_failing()
    trial.tolerate(0)


def broken_stream(trial):
    trial.begin(0)
    trial.check_healthy()
    tokens = trial.count_tokens()
    with trial.counted_as("BACKEND"):
        if trial.kind.needs_upstream:
            response = trial.ask(trial.case.stream)
        else:
            response = trial.interrupt(trial.case.stream, signal.SIGKILL, in_stream=True)
        first, *_, last = response.text.removesuffix("data: [DONE]\n\n").strip().split("\n\n")
        assert (response.status_code, '"error"' in first, '"error"' in last) == (200, False, True)
    if re.search('"content": ?"[^"]', response.text):  # the first piece of llama-server has no token yet
        assert trial.count_tokens() > tokens


def crash(trial):
    """An engine's only request is blamed for its crash and refused from then on, so no other check sends that one."""
    trial.begin(0)
    trial.check_healthy()
    with trial.counted_as("BACKEND"):
        if trial.kind.settings == "engine":
            response = trial.interrupt(chat("Goodbye"), signal.SIGSEGV, in_stream=False)
            assert (response.status_code, response.json()["error"]["code"]) == (400, "engine_crashed"), response.text
            return
        if trial.kind.needs_upstream:
            response = trial.ask(chat("crash"))
        else:
            response = trial.interrupt(trial.case.good, signal.SIGSEGV, in_stream=False)
        assert response.status_code in (500, 503), response.text
        assert "error" in response.json()


def test_every_kind_has_a_case():
    """The engines of folders have the worker of GGUF files, and their own tests of what differs."""
    assert CASES.keys() == {name for name, kind in KINDS.items() if kind.engine not in FOLDER_KINDS}
    assert all(case.stream for name, case in CASES.items() if KINDS[name].takes_text)


@pytest.mark.parametrize("trial", CASES, indirect=True)
def test_each_failure_reaches_the_client_is_shown_and_fails_the_rollout(trial):
    failures = [errors, hang, crash]
    if trial.case.stream is not None:
        failures.append(broken_stream)
    for fail in failures:
        fail(trial)
        trial.check_gone_back()
