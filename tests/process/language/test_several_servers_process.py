"""A real site whose upstream is two real llama-servers."""

import http.client
import json
import signal
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import httpx
import pytest
from daemon_cluster import Daemon, that_met, wait_for

from agent.features.model_servers.drivers.model_server_client import ModelServer
from agent.foundation.errors import AtollError
from tests.llama_cpp_programs import program
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]


def ask(site: Daemon, *, is_stream: bool = False) -> str:
    """Return the answer, which must be whole."""
    question = {"model": "tiny", "prompt": "Once upon", "max_tokens": 8, "temperature": 0, "stream": is_stream}
    with closing(http.client.HTTPConnection(site.host, 8000, timeout=120)) as connection:
        connection.request("POST", "/v1/completions", json.dumps(question))
        response = connection.getresponse()
        text = response.read().decode()
    assert response.status == 200, text
    assert not is_stream or text.endswith("data: [DONE]\n\n"), text
    return text


def has_unread_request(port: int) -> bool:
    """Whether a connection to the port holds more bytes than a check of the server's models has."""
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any(row[1].endswith(f":{port:04X}") and int(row[4].partition(":")[2], 16) > 200 for row in rows)


def test_two_llama_servers_share_the_requests_and_the_loss_of_one_fails_none(tmp_path: Path) -> None:
    model, llama_server = generator(tmp_path / "m.gguf"), program()
    with socket.create_server(("127.0.0.1", 0)) as one, socket.create_server(("127.0.0.1", 0)) as other:
        ports = [one.getsockname()[1], other.getsockname()[1]]
    urls = [f"http://127.0.0.1:{port}/v1" for port in ports]

    def answers(url: str) -> bool:
        try:
            return bool(ModelServer(url).models())
        except AtollError:
            return False

    def tokens(url: str) -> float:
        with ModelServer(url).connect(60) as connection:
            lines = connection.ask("GET", "/metrics", is_beside=True).read(1 << 20).decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith("llamacpp:tokens_predicted_total"))

    def settings(site: Daemon) -> None:
        site.configure(f'[upstreams.rack]\nurl = "{urls[0]}"\nmore_urls = ["{urls[1]}"]\nrequests = 2')

    with ExitStack() as stack:

        def start(index: int) -> subprocess.Popen[bytes]:
            words = f"--alias tiny --port {ports[index]} --threads 1 --parallel 2 --ctx-size 512 --metrics".split()
            server = stack.enter_context(subprocess.Popen([llama_server, "-m", model, *words]))
            stack.callback(server.kill)
            wait_for(lambda: answers(urls[index]), 120)
            return server

        lost, kept = start(0), start(1)
        (site,) = stack.enter_context(that_met({"berlin": "DE"}, settings))
        site.cli("model", "push", "tiny", "--upstream", "rack", "--name", "tiny")
        wait_for(lambda: site.get("/1/models")["models"][0]["sites"][0]["state"] == "ready", 60)
        wait_for(lambda: ask(site) and all(map(tokens, urls)), 60)

        # A stopped server keeps its requests, so it is certain to have some when it is killed.
        lost.send_signal(signal.SIGSTOP)
        with ThreadPoolExecutor(3) as threads:
            asked = [threads.submit(ask, site, is_stream=number % 2 == 0) for number in range(6)]
            wait_for(lambda: has_unread_request(ports[0]) or all(future.done() for future in asked), 60)
            lost.kill()
            assert all(future.result() for future in asked)
        down = f"server {urls[0]} of upstream rack is down"
        wait_for(lambda: down in site.cli("status").stdout, 60)

        returned = start(0)
        wait_for(lambda: ask(site) and tokens(urls[0]), 60)
        wait_for(lambda: down not in site.cli("status").stdout, 90)

        def read_outage():
            lines = httpx.get(f"http://{site.http}/metrics", trust_env=False, timeout=60).text.splitlines()
            return [float(line.split()[1]) for line in lines if line.startswith("atoll_upstream_down")]

        wait_for(lambda: read_outage() == [0], 60)
        returned.kill()
        kept.kill()
        wait_for(lambda: read_outage() == [1], 60)
