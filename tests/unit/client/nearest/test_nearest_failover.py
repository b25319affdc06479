"""Which requests of the client go on to another site, with servers on loopback that fail on command."""

import json
import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Barrier, Event, Semaphore, Thread

import pytest

from agent.client import AtollError, Client, NotFound, OutcomeUnknown, Refused, Unreachable, model_calls
from agent.client.nearest import exchange, model_sites
from agent.gateway.core.peer_calls import LOST_HEADER
from tests.unit.virtual_time import block_until


class Site(ThreadingHTTPServer):
    def __init__(self, name, host, distance_s):
        super().__init__((host, 0), Handler)
        self.name, self.distance_s = name, distance_s
        self.url = f"http://{host}:{self.server_port}"
        self.listed, self.gets, self.posts = [], [], []
        self.bodies = []
        self.connections = []
        """That of each POST."""
        self.before_answer = self.before_check = lambda: True
        self.fault = self.refusal = None
        self.stopped = Event()
        self.checked = Semaphore(0)
        Thread(target=self.serve_forever, args=(0.005,), daemon=True).start()

    def stop(self):
        self.stopped.set()
        self.shutdown()
        self.server_close()
        self.close_connections()

    def close_connections(self):
        for connection in self.connections:
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *_):
        pass

    def do_GET(self):
        site = self.server
        self.close_connection = True  # unless it is answered
        site.gets.append(self.path)
        if site.refusal:
            self.answer(site.refusal, {"error": f"GET {self.path}"})
        elif self.path.startswith("/v2/addresses"):
            self.answer(200, {"addresses": [{"url": other.url} for other in site.listed]})
        elif self.path.endswith("/available"):
            self.answer(200, {"name": "m", "answered_by": "m:1"})
        elif site.fault != "hangs" and site.before_check():
            self.answer(200, {"live": True})
            site.checked.release()

    def do_POST(self):
        site = self.server
        site.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
        site.posts.append(self.path.rpartition("/")[2])
        site.connections.append(self.connection)
        site.before_answer()
        self.close_connection = True
        match site.fault:
            case None:
                self.answer(200, {"labelled": 1} if self.path.endswith("feedback") else site.name)
            case "is slow":
                for _ in range(2 * exchange.SILENT_CHECKS):
                    site.checked.acquire()
                self.answer(200, site.name)
            case "hangs":
                site.stopped.wait()
            case "loses a worker":
                self.answer(503, {}, {LOST_HEADER: "true"})
            case "breaks a stream":
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n")
                self.wfile.write(b"Transfer-Encoding: chunked\r\n\r\n9\r\ndata: 1\n\n\r\n")
            case int(status):
                self.answer(status, {}, {"Location": site.listed[-1].url + self.path})

    def answer(self, status, content, headers=()):
        body = json.dumps(content).encode()
        self.close_connection = False
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        for name, value in {"Content-Type": "application/json", **dict(headers)}.items():
            self.send_header(name, value)
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body)


@pytest.fixture
def sites(monkeypatch):
    """The probes are real, but their times are given, so that a busy machine cannot change the order."""
    found = [Site("near", "127.0.0.2", 0.01), Site("far", "127.0.0.3", 0.1)]
    by_url = {site.url: site for site in found}
    probe = model_sites.ModelSites._probe
    monkeypatch.setattr(
        model_sites.ModelSites, "_probe", lambda self, url: probe(self, url)._replace(took_s=by_url[url].distance_s)
    )
    monkeypatch.setattr(model_sites, "STRAGGLERS_S", 60)
    monkeypatch.setattr(model_sites, "wall_s", lambda: 0.0)
    monkeypatch.setattr(exchange, "WATCH_S", 0.01)
    monkeypatch.setattr(model_calls, "BUSY_S", 0)
    for site in found:
        site.listed = found
    yield found
    for site in found:
        site.stop()


@pytest.fixture
def client(sites):
    near, far = sites
    found = Client(url=far.url, nearest_of="127.0.0.0/8", timeout_s=3600)
    assert found.ask("m", "text") == "near"
    near.posts.clear()
    return found


@pytest.mark.parametrize("fault", ["disconnects", "hangs", 401, 404, 502, 503, 504])
def test_a_request_goes_on_at_the_next_site_and_later_ones_begin_there(sites, client, fault):
    near, _ = sites
    near.fault = fault
    assert [client.ask("m", "text") for _ in range(2)] == ["far", "far"]
    assert near.posts == ["ask"]


@pytest.mark.parametrize("fault", ["loses a worker", "breaks a stream", 307, 400, 403, 429, 500])
def test_refusals_crashes_and_begun_streams_reach_no_other_site(sites, client, fault):
    near, far = sites
    near.fault = fault
    with pytest.raises(AtollError):
        client.ask("m", "text")
    assert far.posts == []


def test_a_slow_model_at_a_living_site_is_waited_for(sites, client):
    sites[0].fault = "is slow"
    assert client.ask("m", "text") == "near"


def test_an_idempotency_key_stays_at_the_site_that_may_have_run_it(sites, client):
    near, far = sites
    near.fault = "disconnects"
    with pytest.raises(OutcomeUnknown):
        client.ask("m", "text", idempotency_key="k")
    near.fault = None
    assert client.ask("m", "text", idempotency_key="k") == "near"
    near.stop()
    with pytest.raises(OutcomeUnknown):
        client.ask("m", "text", idempotency_key="k")
    assert far.posts == []


def test_an_idempotency_key_that_was_never_sent_goes_to_the_next_site(sites, client):
    sites[0].stop()
    assert client.ask("m", "text", idempotency_key="k") == "far"


def test_a_moving_client_changes_its_site_and_feedback_follows_each_request(sites, client, monkeypatch):
    near, far = sites
    client.ask("m:1", "text", id="first")
    near.distance_s = 1.0
    assert client.ask("m", "text") == "near"
    monkeypatch.setattr(model_sites, "wall_s", lambda: model_sites.FRESH_S)
    block_until(lambda: client.ask("m", "text", id="second") == "far")
    assert client.feedback("m", {"first": 1, "second": 0}) == 2
    assert near.posts[-1] == far.posts[-1] == "feedback"


@pytest.mark.parametrize("fault", [404, "disconnects"])
def test_a_new_client_finds_the_site_of_a_request_by_its_id_alone(sites, fault):
    near, far = sites
    far.fault = fault
    assert Client(url=far.url, nearest_of="*").feedback("m", {"old": 1}) == 1
    assert [*map(json.loads, near.bodies)] == [{"id": "old", "is_check": True}, {"id": "old", "label": 1}]


@pytest.mark.parametrize(("fault", "error"), [(404, NotFound), (403, NotFound), ("disconnects", Unreachable)])
def test_a_request_counts_as_unknown_only_if_no_site_that_may_have_it_is_silent(sites, fault, error):
    near, far = sites
    near.fault, far.fault = fault, 404
    with pytest.raises(error):
        Client(url=far.url, nearest_of="*").feedback("m", {"old": 1})
    assert [b"label" in body for body in near.bodies] == [False]


def test_after_a_long_pause_no_request_goes_by_the_old_list(sites, client, monkeypatch):
    near, far = sites
    near.listed = far.listed = [far]
    monkeypatch.setattr(model_sites, "wall_s", lambda: model_sites.USABLE_S)
    assert client.ask("m", "text") == "far"


@pytest.mark.parametrize("nearest_of", [(), "127.0.0.3"])
def test_a_site_that_the_user_has_not_allowed_is_never_contacted(sites, nearest_of):
    near, far = sites
    assert Client(url=far.url, nearest_of=nearest_of).ask("m", "text") == "far"
    assert near.gets == near.posts == []
    assert bool(far.gets) == bool(nearest_of)


def test_a_site_of_an_earlier_release_gets_the_requests_itself(sites):
    sites[1].refusal = 404
    assert Client(url=sites[1].url, nearest_of="*").ask("m", "text") == "far"


def test_the_error_of_the_first_site_is_raised_if_no_other_is_known(sites):
    near, _ = sites
    client = Client(url=near.url, nearest_of="*")
    near.refusal = 401
    with pytest.raises(Refused, match="401"):
        client.ask("m", "text")
    near.stop()
    with pytest.raises(Unreachable, match="refused"):
        client.ask("m", "text")


@pytest.mark.parametrize("nearest_of", ["*.misspelt.example", "203.0.113.0/24", [], ""])
@pytest.mark.parametrize("is_alone", [False, True])
def test_nearest_of_that_matches_no_site_causes_one_warning(sites, capsys, nearest_of, is_alone):
    _, far = sites
    far.listed = [far] if is_alone else sites
    client = Client(url=far.url, nearest_of=nearest_of)
    assert client.ask("m", "text") == client.ask("other", "text") == "far"
    (warning,) = capsys.readouterr().err.splitlines()
    assert "nearest_of" in warning


def test_the_client_shows_its_sites_in_the_order_in_which_it_asks_them(sites, capsys):
    near, far = sites
    client = Client(url=far.url, nearest_of=near.url)
    assert client.nearest_sites("m") == [near.url, far.url]
    near.fault = 503
    client.ask("m", "text")
    assert client.nearest_sites("m") == [far.url, near.url]
    with pytest.raises(AtollError, match="nearest_of"):
        Client(url=far.url).nearest_sites("m")
    assert not capsys.readouterr().err


def test_a_host_with_a_port_lets_the_client_start_while_url_is_down(sites):
    near, far = sites
    far.stop()
    assert Client(url=far.url, nearest_of=near.url.removeprefix("http://")).ask("m", "text") == "near"


@pytest.mark.parametrize("key", [None, "k"])
def test_requests_share_a_connection_until_the_site_closes_it(sites, client, key):
    near, _ = sites
    client.ask("m", "text", idempotency_key=key)
    assert len({*near.connections}) == 1
    assert ("/v2/health/ready" in near.gets) == bool(key)
    near.close_connections()
    assert client.ask("m", "text", idempotency_key=key) == "near"
    assert near.posts == ["ask", "ask"]


@pytest.mark.parametrize("key", [None, "k"])
def test_a_request_that_no_other_site_can_take_is_not_risked_on_a_dying_connection(sites, key):
    near, _ = sites
    client = Client(url=near.url, nearest_of="*" if key else near.url)
    client.ask("m", "text")
    near.before_check = lambda: False
    assert client.ask("m", "text", idempotency_key=key) == "near"
    assert len({*near.connections}) == len(near.posts) == 2


@pytest.mark.parametrize(("name", "value"), [("getpid", os.getppid), ("wall_s", lambda: 1e12)])
def test_no_connection_is_reused_by_another_process_or_after_a_pause(sites, client, monkeypatch, name, value):
    monkeypatch.setattr(f"agent.client.nearest.idle_connections.{name}", value)
    assert client.ask("m", "text") == "near"
    assert len({*sites[0].connections}) == 2


def test_each_thread_has_its_own_connection_and_only_some_are_kept(sites, client, monkeypatch):
    near, _ = sites
    monkeypatch.setattr("agent.client.nearest.idle_connections.IDLE_MAX", 2)
    monkeypatch.setattr(exchange, "WATCH_S", 60)
    near.before_answer = Barrier(4, timeout=30).wait
    with ThreadPoolExecutor(4) as threads:
        assert [*threads.map(client.ask, "mmmm", "abcd")] == ["near"] * 4
    assert len({*near.connections}) == 4
    block_until(lambda: sum(connection.fileno() >= 0 for connection in {*near.connections}) == 2)


def test_a_check_that_fails_after_the_answer_does_not_cut_the_next_request(sites, client, monkeypatch):
    near, _ = sites
    is_checked, is_reused, has_judged = Event(), Event(), Event()
    abort_if_silent = exchange.Exchange._abort_if_silent
    monkeypatch.setattr(
        exchange.Exchange, "_abort_if_silent", lambda *given: abort_if_silent(*given) or has_judged.set()
    )
    monkeypatch.setattr(exchange, "SILENT_CHECKS", 1)
    near.before_check = lambda: is_checked.set() or not is_reused.wait(30)
    near.before_answer = is_checked.wait
    assert client.ask("m", "text") == "near"
    monkeypatch.setattr(exchange, "WATCH_S", 60)
    near.before_answer = lambda: is_reused.set() or has_judged.wait(30)
    assert client.ask("m", "text") == "near"


def test_a_client_that_knows_other_sites_asks_a_second_model_while_its_url_is_down(sites, client):
    _, far = sites
    far.stop()
    assert client.ask("second", "text") == "near"
