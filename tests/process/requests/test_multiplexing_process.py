"""Requests that share the connection between two gateways do not suffer from each other, nor outlast its end."""

import http.client
import json
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psutil
import pytest
from daemon_cluster import patient
from serving_models import echo_model
from serving_site import ServingSite, found, join, open_site

from agent.wire.gateway_control_messages import KnownModel, model_key

pytestmark = pytest.mark.process

ENDLESS = """
from collections.abc import Iterator

def answer(size: int) -> Iterator[dict]:
    for number in range(10**9 if size else 1):
        yield {"number": number, "text": "x" * size}
"""


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[ServingSite, ServingSite]]:
    """paris has the models; berlin knows it."""
    folder = tmp_path_factory.mktemp("multiplexing")
    founder = found(folder / "berlin")
    keys = join(founder, folder / "keys", "paris", "FR")
    limits = {"deadline_max_s": 3600.0}
    with ExitStack() as stack:
        berlin = stack.enter_context(open_site(founder, folder / "b" / "blobs", limits=limits))
        paris = stack.enter_context(open_site(keys, folder / "p" / "blobs", host="127.0.0.2", limits=limits))
        (folder / "p").mkdir()
        paris.start_worker()
        paris.serve("echo", echo_model(folder / "echo.onnx", ["UINT8"]))
        paris.serve_code("endless", ENDLESS)
        known = tuple(KnownModel(model_key(name, "1"), name, "1", True, ()) for name in ("echo", "endless"))
        berlin.show(known=known, sites=(paris.as_remote(),))
        yield berlin, paris


def echo(site: ServingSite, size: int = 16) -> int:
    tensor = os.urandom(size)
    described = {"name": "x_UINT8", "shape": [size], "datatype": "UINT8", "parameters": {"binary_data_size": size}}
    text = json.dumps({"inputs": [described], "parameters": {"binary_data_output": True}}).encode()
    headers = {"Inference-Header-Content-Length": str(len(text))}
    status, _, body = site.request("POST", "/v2/models/echo/infer", text + tensor, headers, timeout=60)
    assert status != 200 or body.endswith(tensor)
    return status


@contextmanager
def endless(site: ServingSite, size: int) -> Iterator[http.client.HTTPResponse]:
    with closing(http.client.HTTPConnection(site.host, site.http_port, timeout=patient(60))) as client:
        client.request("POST", "/v2/models/endless/ask", str(size).encode())
        with client.getresponse() as response:
            assert response.status == 200
            yield response


def test_large_and_small_requests_of_many_clients_share_two_connections(sites) -> None:
    berlin, paris = sites
    with ThreadPoolExecutor(6) as clients:
        statuses = clients.map(lambda number: echo(berlin, 16 if number % 10 else 6 << 20), range(120))
        assert set(statuses) == {200}
    connections = psutil.Process(berlin.gateway.process.pid).net_connections()
    count = sum(connection.raddr == (paris.host, paris.data_port) for connection in connections)
    assert count in (2, 3), "a third one is for HTTP, such as a health check"


def test_a_client_that_stops_reading_delays_nobody_and_misses_nothing(sites) -> None:
    berlin, _ = sites
    with endless(berlin, 20_000) as response:
        assert {echo(berlin) for _ in range(200)} == {200}
        events = (line for line in response if line.strip())
        for number in range(1000):
            assert json.loads(next(events).removeprefix(b"data: "))["number"] == number
    with endless(berlin, 0) as response:  # the model's only process is free again
        assert response.read() == b'data: {"number":0,"text":""}\n\n'


def test_requests_to_a_frozen_gateway_end_long_before_their_deadline(sites) -> None:
    """Membership would not say so: the site's control process still answers."""
    berlin, paris = sites
    with endless(berlin, 1) as response:
        os.kill(paris.gateway.process.pid, signal.SIGSTOP)
        try:
            assert echo(berlin) in (502, 503)
            assert b"event: error" in response.read()
        finally:
            os.kill(paris.gateway.process.pid, signal.SIGCONT)
    berlin.wait(lambda: echo(berlin) == 200, 30)


def test_a_stream_from_a_killed_gateway_ends_with_an_error(sites) -> None:
    """Last of this module: paris does not come back."""
    berlin, paris = sites
    with endless(berlin, 1) as response:
        os.kill(paris.gateway.process.pid, signal.SIGKILL)
        assert b"failed in the middle of its answer" in response.read()
    close = paris.gateway.close
    paris.gateway.close = lambda: close() + signal.SIGKILL  # ``ServingSite.close`` expects the status 0
