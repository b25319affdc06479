"""What is billed for requests without a whole answer, at the serving site and through another one."""

import http.client
import json
import subprocess
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest
from daemon_cluster import ATOLL, ROOT, that_met, wait_for

from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]
CHAT = {"model": "big", "max_tokens": 9, "messages": [{"role": "user", "content": "one two"}]}
ESTIMATED = 6
EXACT = 28
QUOTA = 100_000
POLICY = '[policy.abroad]\nmodels = ["abroad"]\nneeds_label = true'
CODE = """
def answer(how: str, models) -> str:
    models.big(messages=[{"role": "user", "content": "one two"}])
    if how == "once":
        return "{}"
    if how == "forbidden":
        try:
            models.abroad(prompt="one")
        except RuntimeError as error:
            return str(error.status)
    if how == "reject":
        raise ValueError("no such flight")
    models.big(prompt="a prompt of six tokens")
    return "done"
"""
STREAMING_CODE = """
from collections.abc import Iterator

def answer(how: str, models) -> Iterator[str]:
    models.big(messages=[{"role": "user", "content": "one two"}])
    yield "first page"
    raise ValueError("no such tariff") if how == "reject" else KeyError(how)
"""


@pytest.fixture(scope="module")
def fleet(tmp_path_factory):
    def configure(site):
        if site.name == "core":
            site.configure(f'[upstreams.rack]\nurl = "{server.url}"\nrequests = 1')

    folder = tmp_path_factory.mktemp("stopped")
    with SmallModelServer("big") as server, that_met({"core": "DE", "tower": "DE"}, configure) as sites:
        server.routes["/v1/completions"] = lambda handler: handler.connection.recv(1)
        core = sites[0]
        (folder / "shop.toml").write_text(f"[application.shop]\ntokens_per_month = {QUOTA}")
        core.cli("apply", str(folder / "shop.toml"), "--yes")
        token = core.json("app", "token", "create", "shop", "--fleet", "--scope", "infer:*")["token"]
        core.cli("model", "push", "big", "--upstream", "rack", "--name", "big")
        core.cli("model", "push", "big", "--upstream", "rack", "--name", "abroad")
        (folder / "policy.toml").write_text(POLICY)
        core.cli("apply", str(folder / "policy.toml"), "--yes")
        for name, code in (("desk", CODE), ("reader", STREAMING_CODE)):
            (folder / f"{name}.py").write_text(code)
            core.cli("model", "push", str(folder / f"{name}.py"), "--name", name, "--no-check", "--sites", "core")
        yield {site.name: Shop(site, token, server) for site in sites}


@pytest.fixture(params=["core", "tower"])
def shop(fleet, request):
    shop = fleet[request.param]
    wait_for(lambda: all(shop.ask(f"/v2/models/{name}/ready")[0] == 200 for name in ("big", "desk", "reader")), 60)
    assert shop.ask("/v1/chat/completions", CHAT)[0] == 200
    return shop


class Shop:
    """An application at one site."""

    def __init__(self, site, token, server):
        self.site = site
        self.token = token
        self.server = server

    def send(self, path, body, **headers):
        connection = http.client.HTTPConnection(self.site.http, timeout=60)
        headers |= {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        connection.request("POST" if body else "GET", path, body and json.dumps(body), headers)
        return closing(connection)

    def ask(self, path, body=None):
        with self.send(path, body) as connection:
            response = connection.getresponse()
            return response.status, json.load(response)

    @contextmanager
    def waiting(self, path="/v1/completions", body=None, calls=1):
        """Leave after the block, which begins when the model server has the request."""
        expected = self.count_asked() + calls
        with self.send(path, body or {"model": "big", "prompt": "a prompt of six tokens"}):
            wait_for(lambda: self.count_asked() == expected, 30)
            yield

    def count_asked(self):
        """Without the probes that a server gets when it seems to hang."""
        return sum(body.get("prompt") != "Hi" for _, _, body in self.server.asked)

    def read_complete_limits(self):
        found = self.ask("/v2/limits")[1]
        return found["limits"] if found["is_current"] and found["is_complete"] else None

    def total(self, outcome, *columns, model=""):
        rows = self.site.get("/1/usage", application="shop", model=model)["rows"]
        return sum(row[column] for row in rows for column in columns if outcome in ("", row["outcome"]))

    def count_billed_tokens(self):
        return sum(self.total(name, "prompt_tokens", "answer_tokens") for name in ("completed", "stopped", "rejected"))

    @contextmanager
    def billed(self, outcome, tokens, model="", **others):
        def read():
            found = {name: self.total(outcome, name, model=model) for name in others}
            return found | {"tokens": self.total(outcome, "prompt_tokens", "answer_tokens", model=model)}

        before = read()
        yield
        expected = {name: before[name] + more for name, more in dict(others, tokens=tokens).items()}
        wait_for(lambda: read() == expected, 20, f"the report has {expected}")
        used = self.count_billed_tokens()
        wait_for(lambda: self.ask("/v2/limits")[1]["limits"]["tokens_per_month"]["used"] == used, 30)


def test_a_client_that_leaves_pays_for_the_prompt_and_the_time_but_not_for_queueing(shop, fleet):
    def count_pending():
        with urllib.request.urlopen(f"http://{fleet['core'].site.http}/metrics") as response:
            lines = response.read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith("nv_inference_pending_request_count"))

    compute_s = shop.total("stopped", "compute_s")
    with shop.billed("stopped", ESTIMATED, requests=2, estimated_tokens=ESTIMATED, unmeasured=1), shop.waiting():
        with shop.waiting(calls=0):
            wait_for(lambda: count_pending() == 2, 20)
        wait_for(lambda: count_pending() == 1, 20)
    assert shop.total("stopped", "compute_s") > compute_s


def test_a_server_that_hangs_is_not_billed_for_long(shop):
    with shop.billed("stopped", 3 * ESTIMATED, requests=4, unmeasured=4):
        for _ in range(4):
            with shop.waiting():
                pass


def test_finished_and_running_calls_of_code_are_billed(shop):
    with (
        shop.billed("stopped", EXACT + ESTIMATED, requests=1),
        shop.billed("stopped", EXACT + ESTIMATED, "big", requests=0, calls=2),
        shop.waiting("/v2/models/desk/ask", {"how": "wait"}, 2),
    ):
        pass


def test_a_called_model_has_its_own_work_and_the_request_counts_once(shop):
    compute_s = shop.total("completed", "compute_s", model="big")
    with shop.billed("completed", 0, "desk", requests=1), shop.billed("completed", EXACT, "big", requests=0, calls=1):
        assert shop.ask("/v2/models/desk/ask", {"how": "once"})[0] == 200
    assert shop.total("completed", "compute_s", model="big") > compute_s
    printed = shop.site.cli("usage", "--by", "requested_model,model,served_by").stdout
    assert ["desk", "big", "core", "completed", "0"] in [line.split()[:5] for line in printed.splitlines()]


def test_a_call_that_is_not_allowed_is_listed_as_refused(shop):
    with shop.billed("refused", 0, "abroad", requests=0, calls=1):
        assert "403" in str(shop.ask("/v2/models/desk/ask", {"how": "forbidden"})[1])


def test_requests_for_a_model_that_the_token_may_not_run_are_listed_as_refused(fleet):
    site = fleet["core"].site
    narrow = Shop(site, site.json("app", "token", "create", "narrow", "--scope", "infer:other")["token"], None)
    for path in ("/v2/models/desk/ask", "/v2/models/desk/infer", "/v1/chat/completions", "/v2/models/desk/feedback"):
        assert narrow.ask(path, CHAT)[0] == 403
    rows = site.get("/1/usage", application="narrow")["rows"]
    assert [(row["outcome"], row["requests"]) for row in rows] == [("refused", 3)]


def test_a_rejected_request_is_billed_once_for_its_idempotency_key(shop):
    answers = []
    with shop.billed("rejected", EXACT, requests=1):
        for _ in range(2):
            with shop.send("/v2/models/desk/ask", {"how": "reject"}, **{"Idempotency-Key": "k"}) as connection:
                response = connection.getresponse()
                answers.append((response.status, response.headers["Idempotency-Replayed"]))
    assert answers == [(400, None), (400, "true")]


@pytest.mark.parametrize(("how", "outcome"), [("reject", "rejected"), ("break", "failed")])
def test_a_stream_that_rejects_its_input_after_a_result_is_no_failure_of_the_fleet(shop, how, outcome):
    before = shop.total(outcome, "requests")
    with shop.send("/v2/models/reader/ask", {"how": how}, Accept="text/event-stream") as connection:
        assert b"first page" in connection.getresponse().read()
    wait_for(lambda: shop.total(outcome, "requests") == before + 1, 20)
    used = shop.count_billed_tokens()
    wait_for(lambda: shop.ask("/v2/limits")[1]["limits"]["tokens_per_month"]["used"] == used, 30)


def test_calls_are_billed_if_the_code_then_rejects_the_input(shop):
    with shop.billed("rejected", EXACT, requests=1):
        assert shop.ask("/v2/models/desk/ask", {"how": "reject"})[0] == 400


def test_counting_tokens_uses_none(shop):
    with shop.billed("completed", 0, requests=1, unmeasured=0):
        assert shop.ask("/v1/messages/count_tokens", CHAT) == (200, {"input_tokens": 26})


def test_a_stream_that_ends_at_the_clients_deadline_is_billed(shop):
    shop.server.pause.clear()
    try:
        with (
            shop.billed("stopped", ESTIMATED + 1, requests=1),
            shop.send("/v1/chat/completions", {**CHAT, "stream": True}, **{"Atoll-Deadline-Ms": "2000"}) as connection,
        ):
            assert b"deadline" in connection.getresponse().read()
    finally:
        shop.server.pause.set()


def test_chats_that_reach_no_model_are_counted(shop):
    with shop.billed("invalid", 0, requests=2):
        assert shop.ask("/v1/chat/completions", {**CHAT, "model": "bgi"})[0] == 404
        assert shop.ask("/v1/completions", CHAT)[0] == 400


def test_a_report_on_a_misspelt_name_tells_the_names_with_usage(fleet):
    shop = fleet["core"]
    wait_for(lambda: shop.ask("/v1/chat/completions", CHAT)[0] == 200, 60)
    printed = shop.site.cli("usage", "--application", "shpo", "--model", "big:1").stdout
    assert "no application 'shpo' has usage in these days; the closest names: shop" in printed
    assert "no model 'big:1' has usage in these days; the closest names: big" in printed


def test_a_retirement_waits_for_a_long_request_and_can_be_taken_back_meanwhile(fleet):
    core, tower = fleet["core"], fleet["tower"]
    command = [*ATOLL, "site", "retire", "tower", "--grace", "1s", "--force", "--config", str(core.site.config)]
    with tower.waiting(), subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True) as retiring:
        try:
            assert any("waiting for the last requests" in line for line in retiring.stderr)
        finally:
            retiring.kill()
    assert tower.ask("/v1/chat/completions", CHAT)[0] == 503
    tower.site.cli("undrain")
    wait_for(lambda: tower.ask("/v1/chat/completions", CHAT)[0] == 200, 30)


def test_a_site_that_is_retired_under_load_loses_no_usage_and_no_count_of_a_quota(fleet):
    core, tower = fleet["core"], fleet["tower"]
    is_retired = threading.Event()
    answers = []

    def chat():
        while not is_retired.wait(0.01):
            answers.append(tower.ask("/v1/chat/completions", CHAT))

    def count_completed():
        return sum(status == 200 for status, _ in answers)

    before = core.total("completed", "requests")
    with ThreadPoolExecutor(2) as threads:
        clients = [threads.submit(chat) for _ in range(2)]
        try:
            wait_for(count_completed, 60)
            retired = core.site.json("site", "retire", "tower", "--grace", "1s", "--force")
        finally:
            is_retired.set()
    assert not any(client.exception() for client in clients)
    assert core.total("completed", "requests") - before == count_completed()
    used = core.count_billed_tokens()
    # If the tower was the quota's coordinator, the core must first count the stored usage.
    found = wait_for(core.read_complete_limits, 30)
    assert found["tokens_per_month"]["used"] == used
    assert (retired["is_revoked"], retired["usage_warnings"]) == (True, [])
    assert "this site is retired" in str(tower.ask("/v1/chat/completions", CHAT))
