"""Limits for the function calls, system calls and copied bytes of one request, at one site and forwarded.

If a change exceeds a limit, move its work off the path of requests that do not need it. Raise the limit only with
figures of ``make bench-inference``. ``pytest -s`` prints the counts.
"""

import http.client
import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import pytest
from daemon_cluster import Daemon, admit, found, patient, running, scratch, start_together, wait_for
from request_costs import Costs, counting_program
from serving_models import echo_model

pytestmark = [pytest.mark.process, pytest.mark.root, pytest.mark.timeout(300)]

SMALL_BYTES, LARGE_BYTES = 1 << 10, 1 << 20
WORKER, GATEWAY = "serving model-worker", "serving gateway"
FORWARDER, AUDITOR = "forwarding gateway", "forwarding control"
FUNCTION_CALLS = {
    "serving": {WORKER: 170, GATEWAY: 505},
    "forwarding": {WORKER: 170, GATEWAY: 605, FORWARDER: 1030, AUDITOR: 400},
}
"""By the site that is asked, and the process. Processes that are not named must do nothing."""
SYSTEM_CALLS = {"serving": {WORKER: 3, GATEWAY: 6}, "forwarding": {WORKER: 3, GATEWAY: 8, FORWARDER: 21, AUDITOR: 6}}
COPIES = {"serving": {WORKER: 2.5, GATEWAY: 6.5}, "forwarding": {WORKER: 2.5, GATEWAY: 13.5, FORWARDER: 15.5}}
"""Copies of the request's tensor plus those of the answer's, outside the kernel."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[tuple[dict[str, Daemon], Costs]]:
    with scratch() as folder:
        alone = "[discovery]\nmdns = false\n"
        serving = found(folder, "serving", extra=f"[serving]\nworkers = 1\nthreads = 1\n{alone}")
        forwarding = admit(serving, "forwarding", extra=f'{alone}seeds = ["{serving.host}:7411"]\n')
        serving.program = forwarding.program = counting_program(folder)
        with running(serving, forwarding):
            start_together(serving, forwarding)
            model = echo_model(folder / "echo.onnx", ["UINT8"])
            serving.cli("model", "push", str(model), "--name", "echo", "--no-check", is_fresh=True)
            wait_for(lambda: answers(forwarding), 60, "the model answers", (serving, forwarding))
            pids = {"serving model-worker": serving.pid_of("model-worker")}
            for site in (serving, forwarding):
                pids |= {f"{site.name} control": site.process.pid, f"{site.name} gateway": site.pid_of("gateway")}
            yield {"serving": serving, "forwarding": forwarding}, Costs(folder, pids)


@contextmanager
def client(site: Daemon, size: int) -> Iterator[Callable[[], None]]:
    """Sends headers and body together, so that the gateway reads a small request at once, whatever the load."""
    tensor = bytes(range(256)) * (size // 256)
    described = {"name": "x_UINT8", "shape": [size], "datatype": "UINT8", "parameters": {"binary_data_size": size}}
    text = json.dumps({"inputs": [described], "parameters": {"binary_data_output": True}})
    head = (
        f"POST /v2/models/echo/infer HTTP/1.1\r\nHost: {site.http}\r\nContent-Length: {len(text) + size}\r\n"
        f"Inference-Header-Content-Length: {len(text)}\r\n\r\n{text}"
    )

    def request() -> None:
        connection.send(head.encode() + tensor)
        with http.client.HTTPResponse(connection.sock) as response:
            response.begin()
            body = response.read()
        assert response.status == 200, body
        assert response.headers["Atoll-Served-By"] == "serving"
        assert body.endswith(tensor)

    with closing(http.client.HTTPConnection(site.http, timeout=patient(30))) as connection:
        yield request


def answers(site: Daemon) -> bool:
    with client(site, SMALL_BYTES) as request:
        request()
    return True


def check(counts: dict[str, float], limits: dict[str, float]) -> None:
    print(counts)  # noqa: T201 - for setting the limits
    for process, count in counts.items():
        limit = limits.get(process, 0)
        assert count <= limit, f"a request costs the {process} more than before"
        if limit and process != AUDITOR:  # it takes entries in batches, by the clock
            assert count > 0, f"the counter of the {process} is broken"


@pytest.mark.parametrize("asked", FUNCTION_CALLS)
def test_a_small_request_stays_within_its_function_calls(cluster, asked) -> None:
    sites, costs = cluster
    with client(sites[asked], SMALL_BYTES) as request:
        check(costs.function_calls(request), FUNCTION_CALLS[asked])


@pytest.mark.parametrize("asked", COPIES)
def test_a_large_request_stays_within_its_copies(cluster, asked) -> None:
    sites, costs = cluster
    with client(sites[asked], LARGE_BYTES) as request:
        copied = costs.copied_bytes(request)
    check({process: round(size / LARGE_BYTES, 1) for process, size in copied.items()}, COPIES[asked])


@pytest.mark.parametrize("asked", SYSTEM_CALLS)
def test_a_small_request_stays_within_its_system_calls(cluster, asked) -> None:
    sites, costs = cluster
    with client(sites[asked], SMALL_BYTES) as request:
        check(costs.system_calls(request), SYSTEM_CALLS[asked])
