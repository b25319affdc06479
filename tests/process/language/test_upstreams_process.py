"""Two real sites, each beside a model server of its own."""

import http.client
import json
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from daemon_cluster import Daemon, that_met, wait_for

from agent.gateway.grpc.message_classes import message
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]
MODEL = "llama3.2:3b"


@pytest.fixture
def servers() -> Iterator[dict[str, SmallModelServer]]:
    with SmallModelServer(MODEL) as one, SmallModelServer(MODEL) as other:
        yield {"berlin": one, "munich": other}


def ask(site: Daemon, **request: Any) -> tuple[int, str, str]:
    """Status, name of the site that answered, and the answer."""
    connection = http.client.HTTPConnection(site.host, 8000, timeout=60)
    question = {"model": MODEL, "messages": [{"role": "user", "content": "one two"}], **request}
    connection.request("POST", "/v1/chat/completions", json.dumps(question))
    response = connection.getresponse()
    text = response.read().decode()
    connection.close()
    return response.status, response.headers.get("Atoll-Served-By", ""), text


def ready(site: Daemon) -> set[str]:
    """Names of the sites that serve the model, as one of them knows it."""
    (row,) = site.get("/1/models")["models"]
    return {place["name"] for place in row["sites"] if place["state"] == "ready"}


def can_call_all(site: Daemon) -> bool:
    return not any(member["unreachable"] for member in site.get("/1/members")["members"])


def test_any_site_answers_with_the_nearest_server_that_works(servers: dict[str, SmallModelServer]) -> None:
    def settings(site: Daemon) -> None:
        site.configure(f'[upstreams.big]\nurl = "{servers[site.name].url}"')

    with that_met({"berlin": "DE", "munich": "DE"}, settings) as sites:
        berlin, munich = sites
        told = berlin.cli("model", "push", MODEL, "--upstream", "big", "--name", "llama").stdout
        assert "published llama:1 (15 B) for every allowed site with [upstreams.big]" in told
        for site in sites:
            wait_for(lambda site=site: ready(site) == {"berlin", "munich"}, 10, of=sites)
        # On a busy machine the first check of a new site may take too long, and then it gets no requests for a moment.
        wait_for(lambda: can_call_all(berlin), 30, of=sites)
        status, served_by, text = ask(berlin)
        assert (status, served_by) == (200, "berlin")
        assert json.loads(text)["choices"][0]["message"]["content"] == "two one"

        servers["berlin"].stop()
        status, served_by, text = ask(berlin, stream=True)
        assert (status, served_by) == (200, "munich"), text
        assert text.endswith("data: [DONE]\n\n")
        assert text.count("data: ") == 5
        wait_for(lambda: ready(munich) == {"munich"}, 10, of=sites)
        assert "Connection refused" in berlin.cli("status").stdout
        rows = json.loads(munich.cli("model", "status", "llama", "--json").stdout)["sites"]
        assert [(row["site"], row["state"]) for row in rows] == [("berlin", "loading"), ("munich", "ready")]
        assert "Connection refused" in rows[0]["reason"]

        servers["berlin"].start()
        wait_for(lambda: ready(munich) == {"berlin", "munich"}, 10, of=sites)
        wait_for(lambda: can_call_all(munich), 30, of=sites)
        servers["munich"].stop()
        assert ask(munich, model="llama")[:2] == (200, "berlin")

        servers["berlin"].stop()
        ask(berlin)
        wait_for(lambda: not ready(berlin), 20, of=sites)
        for site in sites:
            status, _, text = ask(site)
            assert (status, "127.0.0.1" in text) == (503, False), text
        for server in servers.values():
            server.start()


def test_a_grpc_client_can_tell_an_upstreams_overload_at_any_site(servers: dict[str, SmallModelServer]) -> None:
    def settings(site: Daemon) -> None:
        upstream = f'[upstreams.big]\nurl = "{servers["berlin"].url}"' if site.name == "berlin" else ""
        site.configure(upstream, listen="grpc_port = 8001")

    question = json.dumps({"messages": [{"role": "user", "content": "one two"}]}).encode()
    tensor = {"name": "request", "datatype": "BYTES", "shape": [1], "contents": {"bytes_contents": [question]}}
    request = message("ModelInferRequest")(model_name="llama", inputs=[tensor]).SerializeToString()
    with that_met({"berlin": "DE", "munich": "DE"}, settings) as sites:
        sites[0].cli("model", "push", MODEL, "--upstream", "big", "--name", "llama")
        for site in sites:
            wait_for(lambda site=site: ask(site)[0] == 200, 30, of=sites)
        servers["berlin"].refusal = 429, {"error": {"message": "slow down"}}, [("Retry-After", "7")]
        for site in sites:
            with grpc.insecure_channel(f"{site.host}:8001", [("grpc.enable_http_proxy", 0)]) as channel:
                (streamed,) = channel.stream_stream("/inference.GRPCInferenceService/ModelStreamInfer")(iter([request]))
            response = message("ModelStreamInferResponse").FromString(streamed)
            parameters = response.infer_response.parameters
            assert response.error_message == "slow down"
            assert (parameters["atoll_status"].int64_param, parameters["atoll_retry_after"].string_param) == (429, "7")
