"""The life of a fleet behind NAT, from the web UI and one admin's terminal, while applications send requests.

Only ``make prove`` runs it.

The systems have the real package. Anna founds the cluster at the hub. From then on Ben works in the office, where his
browser, nginx and a site are three machines behind one router. No router lets holes be punched, so requests between
shops need a hub. The tests build on each other, and each of them fails if a request does.
"""

import asyncio
import contextlib
import json
import shutil
import ssl
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from booted_system import TOOLS, System, booted, fresh_debian
from certificates import certificate
from chromium import Chromium
from daemon_cluster import PASSPHRASE, ROOT, wait_for
from namespaces import MUST_RUN, why_not
from nat_networks import NEEDS_ROUTERS, Firewall, Host, internet
from network_scenarios import QUESTION
from page_actions import act
from reverse_proxies import NAME, PORT, URL, proxy_command

sys.path.append(str(ROOT / "packaging"))
from debian_package import site_package

pytestmark = [
    *NEEDS_ROUTERS,
    pytest.mark.prove,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(why_not(*TOOLS)) and not MUST_RUN, reason=why_not(*TOOLS)),
]
CARRIER = Firewall(has_random_ports=True)
SETTINGS = '[membership]\nlink = "wan"\n'
PAGE = """[page]
url = "{url}"
host = "{host}"
[listen]
http_certificate = "/etc/atoll/page.pem"
http_key = "/etc/atoll/page.key"
"""
MODELS = {
    "lens": ("--sites", "shop-1"),
    "scale": ("--sites", "shop-2"),
    "till": ("--sites", "shop-2,shop-3"),
    "stock": ("--everywhere", "--tiers", "core"),
}
CALLERS = ("office", "shop-1", "shop-2")
ANNAS = """
[policy.french]
answer_in = ["FR"]
[settings.shops]
sites = ["shop-1", "shop-2"]
[settings.shops.serving]
shares = ["tills=4"]
[settings.shops.rollout]
observe_s = 1
"""
BEN = ("--admin-key", "ben.key")
ROOT_KEY = ("--root-key", "root.key", "--passphrase-file", "passphrase")
PAUSE_S, REQUESTS_MAX = 0.25, 10_000
"""For each application."""


def place(region: str, tier: str) -> tuple[str, ...]:
    return "--region", region, "--tier", tier, "--jurisdiction", "FR"


def atoll(system: System, *words: str) -> Any:
    return json.loads(system.run("atoll", *words, "--json"))


class Applications:
    """One application for each caller and model. None of them repeats a request."""

    def __init__(self, token: str, certificate: Path) -> None:
        self._tls = ssl.create_default_context(cafile=certificate)
        self._headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"}
        self.is_over = threading.Event()
        self._answered = Counter[tuple[str, str]]()
        self.failures: list[str] = []
        self.servers: dict[tuple[str, str], str] = {}
        """Who has answered last."""

    def keep_asking(self, caller: str, machine: Host, model: str) -> None:
        machine.enter()
        for _ in range(REQUESTS_MAX):
            try:
                self.servers[caller, model] = self._ask(caller, model)
                self._answered[caller, model] += 1
            except (AssertionError, OSError, HTTPException) as error:
                self.failures.append(f"{time.strftime('%X')} {model} at {caller}: {error!r:.300}")
            if self.is_over.wait(PAUSE_S):
                return

    def _ask(self, caller: str, model: str) -> str:
        # The certificate of the web UI is that of the applications' port too.
        kind = partial(HTTPSConnection, context=self._tls) if caller == "office" else HTTPConnection
        with contextlib.closing(kind("127.0.0.1", 8000, timeout=120)) as connection:
            connection.request("POST", f"/v2/models/{model}/infer", json.dumps(QUESTION), self._headers)
            response = connection.getresponse()
            text = response.read().decode()
        assert response.status == 200, text
        answer = json.loads(text)
        assert answer["outputs"][0]["data"] == [2, 4]
        return answer["parameters"]["served_by"]

    def take_failures(self) -> list[str]:
        """Wait until every application has had some more answers; return the failures since the last call."""
        wanted = Counter({(caller, model): 12 for caller in CALLERS for model in MODELS}) + self._answered.copy()
        try:
            wait_for(lambda: self._answered.copy() >= wanted, 60, "all applications get answers")
        finally:
            failures, self.failures = self.failures, []
            sys.stdout.write("\n".join([f"{self._answered.total()} answers so far", *failures, ""]))
        return failures


class Fleet:
    applications: Applications

    def __init__(self, stack: contextlib.ExitStack, folder: Path) -> None:
        self._stack, self.folder = stack, folder
        self.net, debian = stack.enter_context(internet()), stack.enter_context(fresh_debian())
        template = stack.enter_context(booted(self.net.shop("template"), debian))
        shutil.copy(site_package(folder, is_quick=True), template.root / "root/atoll.deb")
        template.run("apt-get", "install", "--yes", "./atoll.deb")
        template.run("rm", "atoll.deb", "/etc/machine-id")
        template.shut_down()
        self._layers = template.files, debian
        self.sites: dict[str, System] = {}
        """The members. After Anna's day, commands are typed only in the office; the test looks at the others."""
        router = self.net.router("office", CARRIER)
        self.office, self.proxy, self.laptop = map(router.machine, ("office", "proxy", "laptop"))

    def boot(self, name: str, machine: Host, token: str = "", settings: str = "", **files: Path) -> System:
        """Switch a machine on whose image has these files in ``/etc/atoll``."""
        etc = self.folder / name / "etc/atoll"
        etc.mkdir(parents=True)
        (etc / "atoll.toml").write_text(SETTINGS + settings)
        for suffix, file in files.items():
            shutil.copyfile(file, etc / f"page.{suffix}")
        if token:
            (etc / "join.token").touch(0o600)
            (etc / "join.token").write_text(token)
        self.sites[name] = self._stack.enter_context(booted(machine, self.folder / name, *self._layers))
        return self.sites[name]

    def atoll(self, *words: str) -> Any:
        """Type a command at Ben's terminal."""
        return atoll(self.sites["office"], *words)

    def in_page(self, site: str, action: str, **fields: str) -> None:
        """Sign in at Ben's laptop, and use an action of a site's panel."""

        async def visit() -> None:
            flags = "--ignore-certificate-errors", f"--host-resolver-rules=MAP {NAME} {self.proxy.address}:{PORT}"
            async with aiohttp.ClientSession() as http:
                browser = await Chromium.start(http, self.folder / action, *flags)
                try:
                    await browser.show(1280, 900)
                    await browser.go(URL)
                    await browser.choose_file("#key", self.folder / "ben.key")
                    await browser.until("!!document.querySelector('.overview .site-counts li')")
                    await act(browser, f"#/sites/{site}", action, **fields)
                finally:
                    await browser.close()

        with ThreadPoolExecutor(1, initializer=self.laptop.enter) as thread:
            thread.submit(asyncio.run, visit()).result()

    def members(self, at: str = "office") -> dict[str, tuple[str, ...]]:
        rows = self.sites[at].admin.get("/1/members")["members"]
        return {row["name"]: (row["site"], row["region"], row["tier"]) for row in rows if row["status"] == "alive"}

    def all_agree(self) -> None:
        def agree() -> bool:
            first, *others = (self.shared(name) for name in self.sites)
            assert first["members"].keys() == self.sites.keys()
            assert others == [first] * len(others)
            return True

        wait_for(agree, 90, "all sites have the same members, trust log and catalog")

    def shared(self, name: str) -> dict[str, Any]:
        admin = self.sites[name].admin
        documents = admin.get("/1/documents")["documents"]
        return {
            "members": self.members(name),
            "trust": admin.get("/1/trust")["head"],
            "documents": {
                (document["kind"], document["name"]): (document["body"], document.get("author_name"))
                for document in documents
            },
        }

    def origin(self, name: str, key: str) -> str:
        rows = self.atoll("settings", "show", name, *BEN)["settings"]
        return next(row["origin"] for row in rows if row["key"] == key)

    def served(self, name: str) -> set[str]:
        models = self.sites[name].admin.post("/1/sites/-/report")["models"]
        return {model["name"] for model in models if model["state"] == "ready"}

    def switch_off(self, name: str) -> None:
        self.keep_logs()
        self.sites[name].machine.cable("down")
        self.sites.pop(name).cut_power()

    def keep_logs(self) -> None:
        for name, system in self.sites.items():
            log = system.run("journalctl", "--unit=atoll", "--unit=atoll-join", "--output=cat")
            (self.folder / f"{name}.log").write_text(log)


def annas_day(fleet: Fleet) -> str:
    """Found the fleet, and hand the root key to Ben; returns the applications' token."""
    cloud = fleet.net.cloud("hub")
    hub = fleet.boot("hub", cloud, settings=f'[listen]\nannounce = ["{cloud.public}"]')
    home, root = hub.root / "root", ROOT_KEY[2:]
    (home / "passphrase").write_text(PASSPHRASE)
    atoll(hub, "init", "--name", "hub", *place("cloud", "core"), *root)

    def token(name: str, region: str, tier: str = "edge") -> str:
        return atoll(hub, "token", "create", "--name", name, *place(region, tier))["token"]

    pem, key = certificate(fleet.folder)
    page = PAGE.format(url=URL, host=fleet.office.address)
    office = fleet.boot("office", fleet.office, token("office", "north"), page, pem=pem, key=key)
    for name in ("shop-1", "shop-2", "shop-3"):
        fleet.boot(name, fleet.net.shop(name, CARRIER), token(name, "south"))
    atoll(hub, "admin", "name", hub.admin.get("/1/trust")["admins"][0], "anna", *root)
    atoll(hub, "admin", "add", fleet.atoll("admin", "key", "--out", "ben.key")["public"], "--name", "ben", *root)
    shutil.copy(office.root / "root/ben.key", fleet.folder)
    for file in (home / "passphrase", *hub.root.glob("var/lib/atoll/identity/operator/root.*")):
        shutil.move(file, office.root / "root")
    fleet.all_agree()
    shutil.copy(ROOT / "examples/double.onnx", home)
    for name, where in MODELS.items():
        atoll(hub, "model", "push", "double.onnx", "--name", name, *where, "--no-wait", "--no-check")
    (home / "catalog.toml").write_text(ANNAS)
    atoll(hub, "apply", "catalog.toml")
    return atoll(hub, "app", "token", "create", "tills", "--scope", "infer:*", "--fleet")["token"]


@pytest.fixture(scope="module")
def fleet(tmp_path_factory) -> Iterator[Fleet]:
    with contextlib.ExitStack() as stack:
        fleet = Fleet(stack, tmp_path_factory.mktemp("life"))
        try:
            applications = fleet.applications = Applications(
                annas_day(fleet), fleet.folder / "office/etc/atoll/page.pem"
            )
            nginx = proxy_command("nginx", fleet.proxy.address, fleet.folder, f"https://{fleet.office.address}")
            fleet.proxy.serve(PORT, fleet.folder / "nginx.out", *nginx)
            threads = stack.enter_context(ThreadPoolExecutor(len(CALLERS) * len(MODELS)))
            stack.callback(applications.is_over.set)
            for caller in CALLERS:
                for model in MODELS:
                    threads.submit(applications.keep_asking, caller, fleet.sites[caller].machine, model)
            applications.take_failures()  # the models were still on their way
            yield fleet
        finally:
            fleet.keep_logs()
    assert [path.name for path in fleet.folder.glob("*.log") if "Traceback" in path.read_text()] == []


@pytest.fixture(autouse=True)
def no_request_fails(fleet) -> Iterator[None]:
    yield
    fleet.keep_logs()
    assert not len(fleet.applications.take_failures()), f"the sites' logs are in {fleet.folder}"


def test_a_shop_is_renamed_in_the_page(fleet):
    before = fleet.members()["shop-1"]
    fleet.in_page("shop-1", "Rename", name="lyon")
    fleet.sites["lyon"] = fleet.sites.pop("shop-1")
    fleet.all_agree()
    assert fleet.members()["lyon"] == before
    wait_for(lambda: fleet.applications.servers["office", "lens"] == "lyon", 30, "it answers under its new name")
    assert "shops" in fleet.origin("lyon", "serving.shares")


def test_a_shop_is_moved_from_the_terminal(fleet):
    site, *_ = fleet.members()["shop-2"]
    fleet.atoll("site", "move", "shop-2", "--region", "west", "--tier", "regional", *BEN)
    fleet.all_agree()
    assert fleet.members()["shop-2"] == (site, "west", "regional")


def test_a_shop_is_closed_in_the_page(fleet):
    refused = fleet.sites["office"].attempt("atoll", "site", "retire", "shop-2", *BEN)
    assert "no other site serves scale:1" in refused.stderr
    fleet.in_page("shop-3", "Remove", reason="closed", confirm="shop-3")
    assert [row["name"] for row in fleet.atoll("trust")["revoked"]] == ["shop-3"]
    fleet.switch_off("shop-3")
    fleet.all_agree()


def test_the_founding_hub_is_replaced(fleet):
    cloud = fleet.net.cloud("hub-2")
    key = fleet.atoll("enrol", "key", "create", "hub", *place("cloud", "core"), "--limit", "1", *BEN)["key"]
    fleet.boot("hub-2", cloud, key, f'[listen]\nannounce = ["{cloud.public}"]')
    (waiting,) = wait_for(lambda: fleet.atoll("enrol", "list", *BEN)["machines"], 60, "the new hub waits")
    fleet.atoll("enrol", "accept", waiting["machine"], "--name", "hub-2", *BEN)
    fleet.all_agree()
    wait_for(lambda: fleet.served("hub-2") == {"stock"}, 60, "the new hub serves")
    fleet.atoll("issuer", "add", "hub-2", *ROOT_KEY)
    assert fleet.atoll("site", "retire", "hub", *BEN, *ROOT_KEY)["is_revoked"]
    fleet.switch_off("hub")
    fleet.all_agree()
    assert [issuer["name"] for issuer in fleet.atoll("trust")["issuers"]] == ["hub-2"]


def test_what_an_admin_has_signed_holds_after_she_leaves(fleet):
    before = fleet.shared("office")["documents"]
    assert {kind for (kind, _), (_, author) in before.items() if author == "anna"} >= {"model", "policy", "scope"}
    fleet.atoll("admin", "remove", "anna", *BEN, *ROOT_KEY)
    fleet.all_agree()
    assert fleet.shared("office")["documents"] == {key: (body, "ben") for key, (body, _) in before.items()}
    assert [version["author_name"] for version in fleet.atoll("history", "policy", "french")["history"]] == [
        "ben",
        "anna",
    ]


def test_every_site_restarts_and_nothing_has_changed(fleet):
    def state() -> dict[str, Any]:
        origins = {name: site.admin.post("/1/sites/-/settings-origins") for name, site in fleet.sites.items()}
        return {name: (fleet.shared(name), fleet.served(name), origins[name]) for name in fleet.sites}

    before = state()
    for name in sorted(fleet.sites):  # the only hub first
        fleet.atoll("restart", name, "--force", *BEN)
    fleet.all_agree()
    assert state() == before
    for name in fleet.sites.keys() - {"hub-2"}:
        assert fleet.atoll("renew", name, *BEN)["renewed_by"] == "hub-2"
    fleet.all_agree()
    assert state() == before
    assert "shops" in fleet.origin("shop-2", "serving.shares")
    orders = fleet.sites["shop-2"].admin.get("/1/audit/report")["commands"]
    assert [order["by"].split()[1] for order in orders if order["command"] == "restart"] == ["ben"]
