"""The limits of applications on three real sites, as OpenAI's, Anthropic's and Triton's protocols show them."""

import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import httpx
import numpy as np
import openai
import pytest
import tritonclient.grpc as triton
from daemon_cluster import ROOT, that_met, wait_for
from released_sites import RELEASE_0_5, released_program

from agent.drivers.system.clock import wall_s
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(900)]

LIMITS = {
    "slow": "requests_per_minute = 1",
    "single": "requests_at_once = 1",
    "six": "requests_at_once = 6",
    "wordy": "tokens_per_day = 5000",
    "late": "share = 2",
    "lasting": "requests_per_month = 10",
}
CHAT = {"model": "tiny", "messages": [{"role": "user", "content": "one two three four"}], "max_tokens": 4}
CHAT_TOKENS = 30
TENSORS = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
INFER = "/v2/models/double/infer"


class Fleet:
    def __init__(self, sites, server, http):
        self.sites = sites
        self.server = server
        self.http = http
        self.hub = sites[0]
        self.apply(**LIMITS)
        options = ("--fleet", "--scope", "infer:*")
        self.tokens = {name: self.hub.json("app", "token", "create", name, *options)["token"] for name in LIMITS}
        self.hub.cli("model", "push", "tiny", "--upstream", "rack", "--name", "tiny")
        self.hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--replicas", "3")
        for site in sites:
            self.wait_for_model(site, "tiny")
            self.wait_for_model(site, "double")

    def wait_for_model(self, site, model):
        wait_for(lambda: self.send(site, "lasting", f"/v2/models/{model}/ready").is_success, 90, of=[site])

    def apply(self, **limits):
        file = self.hub.folder / "applications.toml"
        file.write_text("".join(f"[application.{name}]\n{text}\n" for name, text in limits.items()))
        self.hub.cli("apply", str(file), "--yes")

    def send(self, site, application, path, body=None):
        headers = {"Authorization": f"Bearer {self.tokens[application]}"}
        return self.http.request("POST" if body else "GET", f"http://{site.http}{path}", json=body, headers=headers)

    def connect(self, site, application, retries=0):
        url = f"http://{site.http}/v1"
        return openai.OpenAI(base_url=url, api_key=self.tokens[application], max_retries=retries, http_client=self.http)

    def wait_for_limit(self, site, application, key, **expected):
        def is_there():
            found = self.send(site, application, "/v2/limits").json()
            assert found["is_current"]
            assert expected.items() <= found["limits"].get(key, {}).items(), found
            return True

        wait_for(is_there, 60, of=[site])

    def count_usage(self, application, outcome):
        rows = self.hub.get("/1/usage", application=application)["rows"]
        return sum(row["requests"] for row in rows if row["outcome"] == outcome)

    def list_alerts(self, text):
        return [body for path, _, body in self.server.asked if path == "/alerts" and text in json.dumps(body)]


@contextmanager
def start_fleet(site_of_0_5=""):
    with ExitStack() as stack:
        server = stack.enter_context(SmallModelServer("tiny"))
        server.routes["/alerts"] = lambda handler: handler.answer(200, {})

        def configure(site):
            settings = "[serving]\nthreads = 1\nworkers = 1\n"
            settings += f'[alerts]\nwebhook = "http://127.0.0.1:{server.port}/alerts"\nafter_s = 0\n'
            if site.name == site_of_0_5:
                site.program = released_program(site.folder / "released", RELEASE_0_5)
            if site.name == "hub":
                settings += f'[upstreams.rack]\nurl = "{server.url}"\nrequests = 64\n'
                site.configure(
                    settings + ("" if site.name == site_of_0_5 else "shared_cache = true"), "grpc_port = 8001"
                )
            else:
                site.configure(settings)

        sites = stack.enter_context(that_met({"hub": "DE", "north": "DE", "south": "DE"}, configure))
        yield Fleet(sites, server, stack.enter_context(httpx.Client(trust_env=False, timeout=60)))


@pytest.fixture(scope="module")
def fleet():
    if (to_midnight_s := -wall_s() % 86_400) < 240:  # the quotas would be renewed during a test
        time.sleep(to_midnight_s)
    with start_fleet() as fleet:
        yield fleet


def test_a_rate_that_is_used_at_one_site_refuses_every_protocol_at_another(fleet):
    hub, north, _ = fleet.sites
    first = fleet.connect(north, "slow").chat.completions.with_raw_response.create(**CHAT)
    assert first.headers["x-ratelimit-limit-requests"] == "1"
    assert first.headers["x-ratelimit-remaining-requests"] == "0"
    fleet.wait_for_limit(hub, "slow", "requests_per_minute", remaining=0)

    client = fleet.connect(hub, "slow")
    for ask in (
        lambda: client.chat.completions.create(**CHAT, stream=True),
        lambda: client.responses.create(model="tiny", input="hello"),
        lambda: client.embeddings.create(model="tiny", input="hello"),
    ):
        with pytest.raises(openai.RateLimitError, match="limit of 1 requests per minute") as refused:
            ask()
        assert refused.value.code == "rate_limit_exceeded"
        assert int(refused.value.response.headers["Retry-After"]) >= 1
    assert fleet.send(hub, "slow", "/v1/messages", CHAT).json()["error"]["type"] == "rate_limit_error"
    assert fleet.send(hub, "slow", INFER, TENSORS).status_code == 429
    assert fleet.send(hub, "slow", "/v2/models/double/ask", {"x": [[1, 2]]}).status_code == 429

    tensor = triton.InferInput("x", [1, 2], "FP32").set_data_from_numpy(np.ones((1, 2), np.float32))
    with triton.InferenceServerClient(f"{hub.host}:8001") as grpc:
        with pytest.raises(triton.InferenceServerException, match="RESOURCE_EXHAUSTED"):
            grpc.infer("double", [tensor], headers={"authorization": f"Bearer {fleet.tokens['slow']}"})
        grpc.infer("double", [tensor])
        assert grpc.get_inference_statistics("double").model_stats[0].inference_stats.fail.count == 0
    assert fleet.count_usage("slow", "limited") == 7


@pytest.mark.parametrize(("application", "key"), [("single", "requests_at_once"), ("wordy", "tokens_per_day")])
def test_an_open_stream_holds_its_place_and_its_tokens_until_the_client_leaves(fleet, application, key):
    _, north, south = fleet.sites
    fleet.server.pause.clear()
    long = CHAT | {"max_tokens": 5000, "stream": True}
    with fleet.connect(north, application).chat.completions.create(**long) as stream:
        assert ("x-ratelimit-limit-tokens" in stream.response.headers) == (application == "wordy")
        fleet.wait_for_limit(south, application, key, remaining=0)
        refused = fleet.send(south, application, "/v1/chat/completions", CHAT)
        assert refused.json()["error"]["code"] == "rate_limit_exceeded"
    fleet.server.pause.set()
    assert fleet.connect(south, application, retries=20).chat.completions.create(**CHAT).choices
    fleet.wait_for_limit(north, application, key, held=0)


def send_burst(fleet, sites, application="six"):
    """Open six streams at each site at the same moment, and return the statuses while all are still open."""
    start = threading.Barrier(6 * len(sites))
    headers = {"Authorization": f"Bearer {fleet.tokens[application]}"}

    def open_stream(site):
        url = f"http://{site.http}/v1/chat/completions"
        request = fleet.http.build_request("POST", url, json=CHAT | {"stream": True}, headers=headers)
        start.wait()
        return fleet.http.send(request, stream=True)

    fleet.server.pause.clear()
    with ThreadPoolExecutor(start.parties) as pool:
        responses = list(pool.map(open_stream, sites * 6))
    for response in responses:
        response.close()
    fleet.server.pause.set()
    return sorted(response.status_code for response in responses)


def test_bursts_at_three_sites_run_exactly_the_limit_and_idle_slots_move_to_another_site(fleet):
    hub, north, south = fleet.sites
    for sites in (fleet.sites, [north], [south], fleet.sites, [hub]):
        asked = len(fleet.server.asked)
        assert send_burst(fleet, sites) == [200] * 6 + [429] * 6 * (len(sites) - 1)
        assert sum(body.get("messages") == CHAT["messages"] for _, _, body in fleet.server.asked[asked:]) == 6
        fleet.wait_for_limit(hub, "six", "requests_at_once", held=0)

    tensor = triton.InferInput("x", [1, 2], "FP32").set_data_from_numpy(np.ones((1, 2), np.float32))
    headers = {"authorization": f"Bearer {fleet.tokens['single']}"}
    fleet.server.pause.clear()
    with triton.InferenceServerClient(f"{hub.host}:8001") as grpc:
        with (
            fleet.connect(north, "single").chat.completions.create(**CHAT, stream=True),
            pytest.raises(triton.InferenceServerException, match="RESOURCE_EXHAUSTED"),
        ):
            grpc.infer("double", [tensor], headers=headers)
        fleet.server.pause.set()
        fleet.wait_for_limit(hub, "single", "requests_at_once", held=0)
        grpc.infer("double", [tensor], headers=headers)
    assert fleet.count_usage("six", "limited") == 24


def test_requests_at_once_work_with_a_site_of_0_5_as_coordinator_and_as_entry_site():
    with start_fleet(site_of_0_5="south") as fleet:
        hub, north, south = fleet.sites
        # Coordinators are chosen by a hash of the name. Among so many, each site gets one.
        fleet.apply(**{f"shop-{number}": "requests_at_once = 6" for number in range(40)})
        rows = [row for row in hub.get("/1/limits")["applications"] if row["application"].startswith("shop-")]
        coordinated = {row["coordinator"]: row["application"] for row in rows}
        for coordinator in ("hub", "south"):
            name = coordinated[coordinator]
            fleet.tokens[name] = hub.json("app", "token", "create", name, "--fleet", "--scope", "infer:*")["token"]
            for site in (north, south, hub):
                fleet.wait_for_limit(site, name, "requests_at_once", held=0)
                assert 200 in send_burst(fleet, [site], name)

            fleet.wait_for_limit(north, name, "requests_at_once", held=0)
            for holder, other in ((south, north), (north, south)):
                fleet.server.pause.clear()
                with ExitStack() as streams:
                    client = fleet.connect(holder, name, retries=20)
                    for _ in range(6):
                        streams.enter_context(client.chat.completions.create(**CHAT, stream=True))
                    fleet.wait_for_limit(other, name, "requests_at_once", held=6)
                    assert fleet.send(other, name, INFER, TENSORS).status_code == 429
                fleet.server.pause.set()
                fleet.wait_for_limit(other, name, "requests_at_once", held=0)

        assert send_burst(fleet, [hub, north], coordinated["hub"]) == [200] * 6 + [429] * 6


def test_a_quota_counts_what_was_billed_before_it_was_set_and_ends_without_retries(fleet):
    hub, north, south = fleet.sites
    for site in fleet.sites:
        fleet.connect(site, "late").chat.completions.create(**CHAT)
    fleet.apply(late=f'tokens_per_month = {4 * CHAT_TOKENS}\ntime_zone = "Australia/Sydney"')
    fleet.wait_for_limit(north, "late", "tokens_per_month", used=3 * CHAT_TOKENS)
    assert list(fleet.connect(north, "late").chat.completions.create(**CHAT, stream=True))
    fleet.wait_for_limit(south, "late", "tokens_per_month", used=4 * CHAT_TOKENS)

    with pytest.raises(openai.RateLimitError, match="used up its quota of 120 tokens per month") as refused:
        fleet.connect(south, "late", retries=5).chat.completions.create(**CHAT)
    assert refused.value.code == refused.value.type == "insufficient_quota"
    assert fleet.count_usage("late", "limited") == 1
    assert fleet.send(south, "late", INFER, TENSORS).is_success, "this model takes no tokens"
    assert hub.cli("limits", "late").stdout.splitlines()[-1].split()[1:6] == [
        "tokens_per_month",
        "120",
        "120",
        "0",
        "0",
    ]

    fleet.apply(late="tokens_per_month = 1000")
    fleet.wait_for_limit(south, "late", "tokens_per_month", remaining=880)
    assert fleet.connect(south, "late").chat.completions.create(**CHAT).choices


def test_a_quota_warns_once_and_survives_the_loss_of_its_coordinator_and_a_restart_alone(fleet):
    key = "requests_per_month"
    (row,) = fleet.hub.get("/1/limits", application="lasting")["applications"]
    coordinator, first, second = sorted(fleet.sites, key=lambda site: site.name != row["coordinator"])
    assert fleet.send(first, "lasting", INFER, {"inputs": []}).status_code == 400
    for used, site in enumerate([coordinator, first] * 4):
        fleet.wait_for_limit(site, "lasting", key, used=used, held=0)
        assert fleet.send(site, "lasting", INFER, TENSORS).is_success
    warning = "application lasting has used 80 % of its quota"
    wait_for(lambda: fleet.list_alerts(warning), 60)

    coordinator.crash()
    for used in (8, 9):
        fleet.wait_for_limit(second, "lasting", key, used=used, held=0)
        answer = fleet.send(second, "lasting", INFER, TENSORS)
        assert answer.is_success, answer.text
    assert not fleet.send(second, "lasting", "/v2/limits").json()["is_complete"], "the lost site may have more usage"
    wait_for(lambda: fleet.list_alerts("application lasting has used up its quota"), 60)
    assert len(fleet.list_alerts(warning)) == 1

    fleet.wait_for_limit(first, "lasting", key, used=10)
    second.crash()
    first.stop()
    first.start().wait_ready()
    assert fleet.send(first, "lasting", INFER, TENSORS).json()["code"] == "insufficient_quota"


def test_a_site_that_was_retired_while_it_was_away_refuses_applications_when_it_returns(fleet, tmp_path):
    hub, _, south = fleet.sites
    (tmp_path / "passphrase").write_text("correct horse battery staple")
    backup = (str(tmp_path / "south.backup"), "--passphrase-file", str(tmp_path / "passphrase"))
    south.cli("backup", *backup)
    for site in fleet.sites:
        if site.process is not None:
            site.crash()
    hub.start().wait_ready()
    wait_for(lambda: hub.alive() == {"hub"}, 60, of=[hub])
    assert "until they are back: north, south" in hub.cli("app", "token", "create", "late", "--fleet").stderr
    hub.cli("site", "retire", "south", "--yes")
    south.start().wait_ready()
    wait_for(lambda: "this site is retired" in fleet.send(south, "single", INFER, TENSORS).text, 60, of=[south])
    assert fleet.http.post(f"http://{south.http}{INFER}", json=TENSORS).is_success, "as in 0.4, without an entry"
    assert not fleet.http.get(f"http://{south.http}/v2/health/ready").is_success

    hub.stop()
    south.stop()
    south.cli("restore", *backup, "--replace")
    south.start().wait_ready()
    wait_for(lambda: fleet.http.post(f"http://{south.http}{INFER}", json=TENSORS).is_success, 60, of=[south])
    assert "atoll witnesses skip" in fleet.send(south, "single", INFER, TENSORS).text
    south.cli("witnesses", "skip")
    assert "this site is retired" in fleet.send(south, "single", INFER, TENSORS).text, "nobody can tell it again"
