"""Requests under way are answered when the site gets SIGTERM."""

import http.client
import json
import queue
import re
import select
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest
import tritonclient.grpc as triton
from daemon_cluster import Daemon, patient, that_met, wait_for
from serving_site import endless_model

pytestmark = pytest.mark.process

ROUNDS, ENDLESS = 10_000, 10**9
ONE_AT_A_TIME = "[serving]\nworkers = 1\nthreads = 1\n"
ON_STREAM = 3


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Daemon]]:
    """Two; only the first serves the model."""
    model = endless_model(tmp_path_factory.mktemp("models") / "endless.onnx")
    with that_met({"berlin": "DE", "paris": "FR"}, lambda site: site.configure(ONE_AT_A_TIME)) as met:
        berlin, paris = met
        berlin.cli("model", "push", str(model), "--name", "endless", "--version", "1", "--sites", "berlin")
        wait_for(lambda: ask(paris, 1) == 200, 20, "paris passes requests on", met)
        yield met


def connected(site: Daemon):
    return closing(http.client.HTTPConnection(site.host, 8000, timeout=60))


def ask(site: Daemon, rounds: int) -> int:
    with connected(site) as connection:
        return ask_on(connection, rounds)[0]


def send(connection: http.client.HTTPConnection, rounds: int) -> None:
    given = {"name": "n", "shape": [1], "datatype": "INT64", "data": [rounds]}
    connection.request("POST", "/v2/models/endless/infer", json.dumps({"inputs": [given]}))


def ask_on(connection: http.client.HTTPConnection, rounds: int) -> tuple[int, str | None]:
    """Status and ``Connection`` header of one request over HTTP."""
    send(connection, rounds)
    answer = connection.getresponse()
    answer.read()
    return answer.status, answer.getheader("Connection")


def is_stopping(site: Daemon, path: str) -> bool:
    with connected(site) as connection:
        connection.request("GET", path)
        return b"the site is stopping" in connection.getresponse().read()


def in_flight(site: Daemon) -> int:
    with connected(site) as connection:
        connection.request("GET", "/metrics")
        metrics = connection.getresponse().read().decode()
    return int(float(re.search(r"^nv_inference_pending_request_count (\S+)$", metrics, re.MULTILINE)[1]))


def given(rounds: int):
    one = triton.InferInput("n", [1], "INT64")
    one.set_data_from_numpy(np.array([rounds], np.int64))
    return [one]


def ask_grpc(site: Daemon, rounds: int) -> str:
    with triton.InferenceServerClient(f"{site.host}:8001") as client:
        client.infer("endless", given(rounds))
    return "answered"


def ask_stream(site: Daemon, rounds: int) -> list[object]:
    """Errors of several requests on one stream; None for each that succeeded."""
    answers: queue.Queue[object] = queue.Queue()
    with triton.InferenceServerClient(f"{site.host}:8001") as client:
        client.start_stream(lambda result, error: answers.put(None if result else error))
        for _ in range(ON_STREAM):
            client.async_stream_infer("endless", given(rounds))
        return [answers.get(timeout=60) for _ in range(ON_STREAM)]


def test_all_that_had_begun_is_answered_and_new_requests_are_refused_at_once(sites):
    berlin, paris = sites
    with connected(berlin) as kept, connected(berlin) as idle, ThreadPoolExecutor() as pool, connected(berlin) as first:
        for connection in (kept, idle):
            assert ask_on(connection, 1) == (200, None)
        # It runs until its client leaves, so the others are under way however late the signal comes.
        send(first, ENDLESS)
        wait_for(lambda: in_flight(berlin) == 1, 10, "the first is under way", sites)
        over_http = pool.submit(ask_on, kept, ROUNDS)
        passed_on = pool.submit(ask, paris, ROUNDS)
        over_grpc = pool.submit(ask_grpc, berlin, ROUNDS)
        stream = pool.submit(ask_stream, berlin, ROUNDS)
        wait_for(lambda: in_flight(berlin) == 5, 10, "each has one under way", sites)
        stopped = pool.submit(berlin.stop, patient(30.0))
        wait_for(lambda: is_stopping(berlin, "/v2/health/ready"), 10, "it stops", sites)
        # Those that were on their way are taken for a moment.
        wait_for(lambda: is_stopping(berlin, "/v2"), 10, "it refuses", sites)
        assert ask_on(idle, ROUNDS)[0] == 503
        assert not select.select([first.sock], [], [], 0)[0], "the one that runs is left to run"
        first.close()
        assert over_http.result() == (200, "close")
        assert passed_on.result() == 200
        assert over_grpc.result() == "answered"
        assert stream.result() == [None] * ON_STREAM
        assert stopped.result()[0] == 0
    assert "cut off" not in berlin.log()
