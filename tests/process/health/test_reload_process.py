"""Settings change at running sites, and a site that accepts no calls is restarted from another one under load."""

import argparse
import http.client
import json
import select
import socket
import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import psutil
import pytest
from daemon_cluster import Daemon, submit_job, that_met, wait_for, write_digits
from serving_site import times_model

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient
from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity.admin_challenges import sign_question
from tests.unit.drivers.small_model_server import Handler, SmallModelServer

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
QUESTION = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [1.0]}]}
CHAT = {"model": "llama", "messages": [{"role": "user", "content": "one two"}]}
HOSTS: dict[str, str] = {}


def configure(site: Daemon, more: str = "") -> None:
    hidden = f'[network]\ninbound = false\n[discovery]\nseeds = ["{HOSTS.get("hub")}:7411"]\n'
    site.configure((hidden if site.name == "shop" else "") + more)


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    def settings(site: Daemon) -> None:
        HOSTS[site.name] = site.host
        configure(site)

    with that_met({"hub": "DE", "shop": "DE"}, settings) as both:
        wait_for(lambda: both[0].cli("status", "shop"), 60, "the shop has a home", both)
        yield both


def post(connection: http.client.HTTPConnection, path: str, body: object) -> tuple[int, str]:
    connection.request("POST", path, json.dumps(body))
    response = connection.getresponse()
    return response.status, response.read().decode()


def chat(site: Daemon, **more: object) -> tuple[int, str]:
    with closing(http.client.HTTPConnection(site.http, timeout=120)) as connection:
        return post(connection, "/v1/chat/completions", CHAT | more)


def served_by(site: Daemon, name: str) -> set[str]:
    rows = [row for row in site.get("/1/models")["models"] if row["name"] == name]
    return {place["name"] for row in rows for place in row["sites"] if place["state"] == "ready"}


@contextmanager
def load(*sites: Daemon) -> Iterator[Counter[object]]:
    """Clients that never repeat a request; at each site one keeps its connection, and one makes new ones."""
    outcomes, is_over = Counter[object](), threading.Event()

    def ask(site: Daemon, keeps: bool) -> None:  # noqa: FBT001
        with closing(http.client.HTTPConnection(site.http, timeout=180)) as connection:
            while not is_over.wait(0.02):
                if connection.sock is not None and select.select([connection.sock], [], [], 0)[0]:
                    connection.close()  # the site has closed it; HTTP libraries look for that, too
                try:
                    status, text = post(connection, "/v2/models/double/infer", QUESTION)
                    outcomes[status if status == 200 else f"{site.name}: {text}"] += 1
                except (OSError, http.client.HTTPException) as error:
                    outcomes[f"{site.name}: {error!r}"] += 1
                    connection.close()
                if not keeps:
                    connection.close()

    with ThreadPoolExecutor() as pool:
        clients = [pool.submit(ask, site, keeps) for site in sites for keeps in (True, False)]
        try:
            yield outcomes
        finally:
            is_over.set()
        for client in clients:
            client.result()


def test_a_reload_applies_what_it_can_and_names_the_rest(sites: list[Daemon]) -> None:
    hub, shop = sites
    configure(shop, '[serving]\nserver_name = "other"\nshares = ["camera=4"]\nslots = 8')
    assert hub.cli("reload", "shop").stdout == (
        "applied: serving.server_name, serving.shares\nneeds a restart (atoll restart shop): serving.slots\n"
    )

    def server_name() -> str:
        with closing(http.client.HTTPConnection(shop.http, timeout=60)) as connection:
            connection.request("GET", "/v2")
            return json.load(connection.getresponse())["name"]

    wait_for(lambda: server_name() == "other", of=sites)
    assert "changed settings need a restart: serving.slots" in shop.cli("status").stdout
    assert "try: atoll restart shop" in hub.cli("doctor", "shop", ok=False).stdout
    shop.wait_for_log("settings that need a restart: serving.slots")
    shown = shop.admin.post("/1/sites/-/settings")["settings"]["serving"]
    assert (shown["server_name"], shown["slots"]) == ("other", 0)


def test_wrong_settings_change_nothing_and_keep_the_site_from_restarting(sites: list[Daemon]) -> None:
    hub, shop = sites
    configure(shop, '[serving]\nserver_name = "third"\nslot = 8')
    for asker, words in ((shop, ["reload"]), (hub, ["reload", "shop"]), (hub, ["restart", "shop"])):
        done = asker.cli(*words, ok=False)
        assert done.returncode == 1
        assert "did you mean 'slots'?" in done.stderr
    assert shop.admin.post("/1/sites/-/settings")["settings"]["serving"]["server_name"] == "other"
    with socket.create_server((shop.host, 0)) as taken:
        shop.configure(listen=f"metrics_port = {taken.getsockname()[1]}")
        assert "would not start again" in hub.cli("restart", "shop", ok=False).stderr
    configure(shop)
    assert shop.json("reload")["needs_restart"] == []


def test_upstreams_come_change_and_go_without_losing_an_answer(sites: list[Daemon]) -> None:
    hub, shop = sites
    hub.cli("model", "push", "llama", "--upstream", "big", "--name", "llama", "--no-check", "--no-wait")
    with SmallModelServer("llama") as old, SmallModelServer("llama") as new:
        configure(shop, f'[upstreams.big]\nurl = "{old.url}"')
        assert shop.json("reload")["applied"] == ["upstreams.big"]
        wait_for(lambda: chat(hub)[0] == 200, of=sites)
        refused = hub.cli("restart", "shop", ok=False).stderr
        assert "no other site serves llama:1 now" in refused

        def workers() -> int:
            return sum("model_server_proxy" in " ".join(child.cmdline()) for child in shop.children())

        def answer_late(handler: Handler) -> None:
            del old.routes["/v1/chat/completions"]
            may_answer.wait(300)
            handler.stream(CHAT, ["late"])

        may_answer, old.routes["/v1/chat/completions"] = threading.Event(), answer_late
        with ThreadPoolExecutor() as pool, ExitStack() as ending:
            ending.callback(may_answer.set)
            slow = pool.submit(chat, shop, stream=True)
            wait_for(lambda: not old.routes, of=sites)
            configure(shop, f'[upstreams.big]\nurl = "{new.url}"\nrequests = 2')
            shop.cli("reload")
            statuses = set()
            wait_for(lambda: statuses.add(chat(hub)[0]) or len(new.asked) > 20, 60, of=sites)
            assert (statuses, slow.done()) == ({200}, False)
            may_answer.set()
            assert slow.result()[1].endswith("data: [DONE]\n\n")
        configure(shop)
        shop.cli("reload")
        wait_for(lambda: not served_by(hub, "llama") and not workers(), of=sites)


def test_a_job_trains_on_a_data_set_while_it_is_bound(sites: list[Daemon]) -> None:
    hub, shop = sites
    data = write_digits(shop.folder / "data", part=0, samples=200)
    job = submit_job(hub, rounds=10_000, sites_min=1)

    def has_trainer() -> bool:
        return f"trainer {job}" in [process["name"] for process in shop.get("/1/status")["processes"]]

    def round_now() -> int:
        return hub.get(f"/1/jobs/{job}")["round"]

    for _ in range(2):
        before = round_now()
        configure(shop, f'[datasets.digits]\npath = "{data}"')
        shop.cli("reload")
        wait_for(lambda before=before: round_now() > before + 1, 120, "it trains", sites)
        assert has_trainer()
        configure(shop)
        assert shop.json("reload")["applied"] == ["datasets.digits"]
        wait_for(lambda: not has_trainer(), what="its trainer ends", of=sites)
    assert f"job {job} stops here: no dataset 'digits' here" in shop.log()
    hub.cli("job", "cancel", job)


def test_a_restart_loses_no_request_and_cannot_be_repeated_by_others(sites: list[Daemon]) -> None:
    hub, shop = sites
    hub.cli("model", "push", str(times_model(hub.folder, 2)), "--name", "double", "--sites", "hub,shop")
    wait_for(lambda: all(len(served_by(member, "double")) == 2 for member in sites), of=sites)
    assert "there is no admin key" in shop.cli("restart", "hub", ok=False).stderr
    key = load_signer(argparse.Namespace(admin_key=hub.identity_dir / "admin.key"))
    found = hub.admin.post("/1/sites/shop/challenge")
    site, challenge = (bytes.fromhex(found[part]) for part in ("site", "challenge"))
    proof = sign_question(key, "shop", SiteId(site), "restart", challenge, b"{}")
    parts = {name: getattr(proof, name).hex() for name in ("author", "challenge", "signature")}

    def ask(client: AdminClient = hub.admin) -> dict[str, int]:
        return client.post("/1/sites/shop/restart", {"arguments": "{}", "proof": parts})

    configure(shop, "[serving]\nslots = 8")
    with load(hub, shop) as outcomes:
        former = ask()["boot_epoch"]
        wait_for(lambda: hub.admin.post("/1/sites/shop/report")["boot_epoch"] > former, of=sites)
        wait_for(lambda: len(served_by(hub, "double")) == len(served_by(shop, "double")) == 2, of=sites)
        with pytest.raises(Refused, match="used before"):
            ask()
        assert hub.cli("restart", "shop").stdout.startswith("shop is ready again after")
        answered = outcomes[200]
        wait_for(lambda: outcomes[200] > answered + 20, of=sites)
    assert list(outcomes) == [200], outcomes
    assert shop.get("/1/status")["boot_epoch"] == former + 2
    assert shop.admin.post("/1/sites/-/settings")["settings"]["serving"]["slots"] == 8
    assert "restarted by admin" in shop.log()
    assert all(child.status() != psutil.STATUS_ZOMBIE for child in shop.children())
    assert shop.stop()[0] == 0
