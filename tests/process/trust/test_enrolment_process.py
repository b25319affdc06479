"""Machines with an enrolment key, at two real issuers and a third site. The tests build on each other."""

import asyncio
import csv
import io
import json
import shutil
from collections.abc import Iterator
from typing import Any, Self

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import Daemon, admit, patient, running, that_met, wait_for
from preloaded import preloaded
from released_sites import released_program

from agent.drivers.system import keystore
from agent.drivers.system.machine_file import LastMachine, write_last_machine
from agent.logic.identity.enrolment.requests import PrivateEnrolmentKey, decode_key, encode_key
from agent.wire.questions import ACCEPT

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]
PLACE = ("--region", "south", "--tier", "edge", "--jurisdiction", "fr")
NO_MULTICAST = "[discovery]\nmdns = false"
MARKUP = "<img src=x onerror=alert(1)>"
WITH_SERIAL = """
import sys
from agent.cli.main import main
from agent.cli.site import enrolment
from agent.logic.identity.enrolment.requests import MachineDescription
enrolment.describe_machine = lambda: MachineDescription(sys.argv[1])
sys.exit(main(sys.argv[2:]))
"""


class Machine(Daemon):
    """Runs ``atoll join`` with a key, and the agent afterwards."""

    def ask(self, key: str, serial: str = "") -> Self:
        (script := self.folder / "with_serial.py").write_text(WITH_SERIAL)
        words = ("join", key, "--config", str(self.config))
        with (self.folder / "log").open("ab") as log:
            first = (str(script), serial) if serial else ()
            self.process = preloaded(for_sites=True).start((*first, *words), "", log, log)
        return self

    def id(self) -> str:
        """As it tells whoever reads its log."""
        told = wait_for(lambda: self.log().split("atoll enrol accept ")[1], 30, "it waits", [self])
        return told[:12]

    def certified(self) -> Any:
        assert self.process is not None
        assert self.process.wait(patient(60)) == 0, self.log()
        self.process = None
        return keystore.load(self.identity_dir).identity.claims


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met({"berlin": "DE", "paris": "FR", "rome": "IT"}) as every:
        berlin = every[0]
        berlin.cli("issuer", "add", "paris", "--passphrase-file", str(berlin.folder / "passphrase"))
        wait_for(lambda: all(len(issuers(site)) == 2 for site in every), 30, "two issuers", every)
        yield every
        for site in every:
            _, found, rest = site.log().partition("Traceback")
            assert not found, f"{site.name}: {found}{rest[:4000]}"


@pytest.fixture
def machines(sites: list[Daemon], request: pytest.FixtureRequest) -> Iterator[list[Machine]]:
    prefix = request.node.name[5:25]
    made = [Machine(sites[0].folder.parent, f"{prefix}{number}", NO_MULTICAST) for number in range(4)]
    with running(*made):
        yield made


def issuers(site: Daemon) -> list[str]:
    return [issuer["name"] for issuer in site.get("/1/enrolment")["issuers"] if not issuer["problem"]]


def keys(site: Daemon) -> dict[str, dict[str, Any]]:
    return {key["name"]: key for key in site.get("/1/enrolment")["keys"]}


def new_key(sites: list[Daemon], name: str, *more: str) -> str:
    key = sites[0].cli("enrol", "key", "create", name, *PLACE, *more).stdout.strip()
    wait_for(lambda: all(name in keys(site) for site in sites), 30, "all have its terms", sites)
    return key


def only_at(key: str, site: Daemon) -> str:
    found = decode_key(key)
    return encode_key(PrivateEnrolmentKey(found.root, found.secret, ((site.host, 7411),)))


def waiting(site: Daemon, *more: str) -> dict[str, dict[str, Any]]:
    return {machine["machine"][:12]: machine for machine in site.json("enrol", "list", *more)["machines"]}


def refusal(site: Daemon, *words: str) -> str:
    done = site.cli(*words, ok=False)
    assert done.returncode, done.stdout
    return done.stderr


def test_a_machine_gets_nothing_until_an_admin_names_it(sites, machines):
    berlin, paris, rome = sites
    first, second, third, late = machines
    key = new_key(sites, "shop", "--limit", "2", "--role", "till")
    assert decode_key(key).secret.hex() not in json.dumps(berlin.json("get"))
    assert "enrolment key shop" in berlin.cli("get").stdout
    first.ask(only_at(key, rome))  # which is no issuer, and names them
    second.ask(only_at(key, paris), "SN\x1b[2J2")
    third.ask(key, "SN?[2J2")
    ids = [machine.id() for machine in (first, second, third)]
    rows = waiting(berlin)
    assert set(rows) == set(ids)
    assert (rows[ids[1]]["serial"], rows[ids[1]]["issuer"]) == ("SN?[2J2", "paris")
    assert rows[ids[0]]["address"].startswith("127.")
    assert "GiB" in rows[ids[0]]["hardware"]
    assert {path.name for path in first.identity_dir.iterdir()} == {"site.key", "gossip.key"}

    assert "no admin key" in refusal(rome, "enrol", "accept", ids[0])
    unsigned = rome.admin.ask_fleet(["paris"], ACCEPT, {}).failures["paris"]
    assert "only admins" in str(unsigned)
    assert "2 machines call themselves" in refusal(berlin, "enrol", "accept", "SN?[2J2")
    assert "the form shop-*" in refusal(berlin, "enrol", "accept", ids[0], "--name", "rome")
    berlin.cli("enrol", "reject", ids[0])
    assert ids[0] not in waiting(berlin)
    berlin.cli("enrol", "accept", ids[0], "--name", "shop-1")
    assert "is taken" in refusal(berlin, "enrol", "accept", ids[1], "--name", "shop-1")
    claims = first.certified()
    assert (claims.name, claims.jurisdiction, claims.roles) == ("shop-1", "FR", ("till",))
    first.start().wait_ready()
    wait_for(lambda: "shop-1" in rome.alive(), 30, "it is a member", [first])

    berlin.cli("enrol", "accept", ids[1], "--name", "shop-1", "--replace")
    assert second.certified().replaces == (keystore.load(first.identity_dir).site,)
    assert "used up" in refusal(berlin, "enrol", "accept", ids[2])
    assert "used up" in refusal(late, "join", key)
    berlin.cli("enrol", "key", "change", "shop", "--limit", "9")
    late.ask(key, "SN4").id()
    (table := berlin.folder / "serials.csv").write_text("Serial;Name\nsn4;Shop 4\nsn5;Shop 5\n")
    done = berlin.json("enrol", "accept", "--from", str(table))
    assert (late.certified().name, done["not_waiting"]) == ("shop-4", ["shop-5"])


def test_a_revoked_key_admits_nobody(sites, machines):
    berlin, paris, _ = sites
    key = new_key(sites, "stolen")
    waits = machines[0].ask(key)
    waits.id()
    berlin.cli("enrol", "key", "revoke", "stolen")
    wait_for(lambda: keys(paris)["stolen"]["state"] == "revoked", 30, "paris knows", sites)
    assert "is revoked" in refusal(berlin, "enrol", "accept", waits.id())
    assert "is revoked" in refusal(machines[1], "join", key)
    assert "is revoked" in refusal(berlin, "enrol", "key", "change", "stolen", "--ttl", "1d")
    berlin.cli("enrol", "key", "create", "stolen", *PLACE, "--accept-all")
    assert "no such enrolment key" in refusal(machines[1], "join", only_at(key, berlin))


def test_a_key_that_nobody_takes_over_ends_with_the_admin_who_made_it(sites, machines):
    berlin = sites[0]
    file, root = (str(berlin.folder / "bob.key"), ("--passphrase-file", str(berlin.folder / "passphrase")))
    bob = berlin.json("admin", "key", "--out", file)
    berlin.cli("admin", "add", bob["public"], *root)
    key = berlin.json("enrol", "key", "create", "bob", *PLACE, "--accept-all", "--admin-key", file)["key"]
    entry = berlin.folder / "removal"
    berlin.cli("admin", "remove", bob["admin"], "--out", str(entry), *root)
    berlin.admin.post("/1/trust/entries", {"entries": json.loads(entry.read_text())["entries"]})
    assert keys(berlin)["bob"]["state"] == "admin removed"
    assert "its admin was removed" in refusal(machines[0], "join", only_at(key, berlin))
    assert "who is removed" in refusal(berlin, "enrol", "key", "change", "bob", "--ttl", "1d")


def test_machines_from_an_image_that_had_begun_to_ask_have_keys_of_their_own(sites, machines):
    key, (template, made, *_) = new_key(sites, "image"), machines
    template.ask(key).id()
    shutil.copytree(template.state_dir, made.state_dir)
    write_last_machine(made.state_dir / "machine", LastMachine(("02:00:00:00:00:01",)))
    assert made.ask(key).id() != template.id()


def test_tokens_for_a_table_are_all_made_or_none(sites, machines):
    berlin = sites[0]
    table = berlin.folder / "sites.csv"
    words = ("token", "create", "--from", str(table), "--tier", "edge")
    table.write_text("Name;Region;Country\nStore 1;South;France\nberlin;North;DE\n")
    assert "this site's own" in refusal(berlin, *words)
    table.write_text("Name;Region;Country\nStore 1;South;France\nStore 2;North;DE\n")
    rows = list(csv.DictReader(io.StringIO(berlin.cli(*words).stdout)))
    told = machines[0].json("join", rows[1]["token"])
    assert (len(rows), told["name"], told["jurisdiction"]) == (2, "store-2", "DE")
    assert berlin.cli("token", "create", "--name", "x", ok=False).returncode == 2


async def test_an_admin_adds_sites_in_the_browser(sites, machines, tmp_path):
    """At a site that is no issuer and has no admin key, so the browser signs."""
    berlin, _, rome = sites
    key = new_key(sites, "kiosk")
    wanted, stranger = machines[0].ask(key, "SN7"), machines[1].ask(key, MARKUP)
    ids = wanted.id(), stranger.id()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 900)
            await browser.go(rome.admin.post("/1/page")["url"])
            await browser.click("nav a[href='#/add']")
            await browser.until("document.querySelector('main').innerText.includes('0 of 100')")
            await browser.click(".view.add .panel > div > button")
            await browser.choose_file("#signing-key", berlin.identity_dir / "admin.key")
            await browser.until(f"document.querySelector('main').innerText.includes({MARKUP!r})")
            assert await browser.run("document.querySelectorAll('main img').length") == 0
            await browser.click(f"[aria-label='Reject {ids[1]}']")
            await browser.click(f"[aria-label='Accept {ids[0]}']")
            await browser.press("7", "Enter")
            assert (await asyncio.to_thread(wanted.certified)).name == "kiosk-7"
            await browser.until(f"!document.querySelector('main').innerText.includes({MARKUP!r})")

            for field, text in (("name", "depot"), ("region", "west"), ("jurisdiction", "Spain")):
                await browser.click(f"#site-{field}")
                await browser.press(text)
            await browser.press("Enter")
            await browser.until("document.querySelector('main').innerText.includes('write ES')")
            await browser.run("document.getElementById('site-jurisdiction').select()")
            await browser.press("ES", "Enter")
            command = await browser.until("document.querySelectorAll('.token')[1].innerText")
            in_terminal = await browser.run("document.querySelector('.token').innerText")
            assert in_terminal == command.replace("sudo atoll join", "atoll serve --join")
            assert [error for error in browser.errors if not error.startswith("Failed to load")] == []
        finally:
            await browser.close()
    assert machines[2].json(*command.split()[2:])["jurisdiction"] == "ES"
    assert waiting(berlin, "--all")[ids[1]]["is_rejected"]


def test_a_site_of_the_first_release_carries_a_key_and_is_passed_over(sites, machines, tmp_path):
    berlin = sites[0]
    old = admit(berlin, "old")
    old.program = released_program(tmp_path)
    key = new_key(sites, "mixed", "--accept-all")
    with running(old):
        old.start().wait_ready()
        wait_for(
            lambda: any(document["name"] == "mixed" for document in old.get("/1/documents")["documents"]),
            60,
            "it has the document",
            [old],
        )
        machines[0].configure(f'{NO_MULTICAST}\nseeds = ["{berlin.host}:7411"]')
        assert machines[0].json("join", only_at(key, old))["name"].startswith("mixed-")
        assert "Traceback" not in old.log()


def test_the_limit_holds_for_each_side_of_a_partition(sites, machines):
    berlin, paris, _ = sites
    key = new_key(sites, "auto", "--accept-all", "--limit", "1")
    berlin.stop()
    told = machines[0].json("join", key)
    assert told["name"] == f"auto-{told['site'][:8]}"
    assert "used up" in refusal(machines[1], "join", key)
    paris.stop()
    berlin.start().wait_ready()
    machines[1].cli("join", key)
    assert "the issuer paris does not respond" in berlin.cli("enrol", "key", "list").stderr
    paris.start().wait_ready()
    wait_for(lambda: len(issuers(berlin)) == len(issuers(paris)) == 2, 60, "they meet", sites)
    berlin.cli("enrol", "key", "change", "auto", "--limit", "2")
    wait_for(lambda: keys(paris)["auto"]["limit"] == 2, 30, "paris knows", sites)
    assert "2 machines were admitted" in refusal(machines[2], "join", key)
