"""Sites are renamed and moved from another site, while requests run."""

import asyncio
import http.client
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from threading import Event

import numpy as np
import pytest
import tritonclient.grpc as triton
from daemon_cluster import Daemon, digits, patient, running, submit_job, that_met, token_for, wait_for
from nat_networks import NEEDS_ROUTERS, internet
from network_scenarios import QUESTION, ROOT, all_meet, answers, post, push_doubling
from released_sites import ReleasedSite, released_program

from agent.drivers.mesh.certificate_renewal_client import RenewalCalls
from agent.drivers.network import tls
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Refused
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.membership_records import Endpoint

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
PLACE = ("--region", "south", "--tier", "edge", "--jurisdiction", "DE")


def claims(site):
    return keystore.load(site.identity_dir).identity.claims


def served_by(caller, model):
    with closing(http.client.HTTPConnection(caller.http, timeout=patient(20))) as connection:
        connection.request("POST", f"/v2/models/{model}/infer", json.dumps(QUESTION))
        return json.load(connection.getresponse())["parameters"]["served_by"]


def fetch_status(holder, context, digest):
    with closing(http.client.HTTPSConnection(holder.host, 7412, context=context, timeout=patient(20))) as connection:
        connection.request("GET", f"/blobs/{digest}/manifest")
        return connection.getresponse().status


@contextmanager
def no_request_fails(model, *callers):
    is_over = Event()

    def keep_asking(caller):
        for _ in range(6000):
            status, text = post(caller, f"/v2/models/{model}/infer", QUESTION)
            assert status == 200, text
            if is_over.wait(0.1):
                return

    with ThreadPoolExecutor() as pool:
        asking = pool.map(keep_asking, callers)
        try:
            yield
        finally:
            is_over.set()
        list(asking)


def waiting(admin, *words):
    done = admin.cli("site", *words, "--json", ok=False)
    assert done.returncode == 1, done
    return " ".join(json.loads(done.stdout)["waits_for"])


def arrives(hub, site, **place):
    def has_arrived():
        return place.items() <= site.get("/1/status").items() and not hub.get("/1/moves")["moves"] and site.is_ready()

    wait_for(has_arrived, 90, f"{site.name} at {place}", [hub, site])


def test_a_shop_is_renamed_and_then_leaves_its_country_without_what_must_stay():
    with that_met({"hub": "DE", "shop": "DE"}) as sites:
        hub, shop = sites
        key = keystore.load(shop.identity_dir).site
        push = ("model", "push", str(ROOT / "examples/double.onnx"), "--name", "shop", "--residency", "DE")
        hub.cli(*push, "--sites", "shop", "--no-check")
        wait_for(lambda: served_by(hub, "shop") == "shop", 30, "the shop serves", sites)
        first_certificate = tls.client_context(keystore.load(shop.identity_dir), is_data=True)
        digest = shop.get("/1/blobs")["blobs"][0]["digest"]
        assert fetch_status(hub, first_certificate, digest) == 200
        assert "the name hub is taken" in hub.cli("site", "rename", "shop", "hub", ok=False).stderr
        assert "no admin key" in shop.cli("site", "rename", "shop", "kehl", ok=False).stderr
        unordered = SiteMove(MOVE, move_name(key), 1, "shop", "north", "edge", "CH")
        calls = RenewalCalls(lambda: keystore.load(shop.identity_dir))
        with ThreadPoolExecutor() as pool, pytest.raises(Refused, match="no admin's order"):
            pool.submit(asyncio.run, calls.ask(Endpoint(hub.host, 7411, 7412), unordered)).result()

        told = hub.cli("site", "move", "shop", "--name", "kehl", "--tier", "regional", "--timeout", "5m").stdout
        assert "as used by deployment.shop" in told
        wait_for(lambda: served_by(hub, "shop") == "kehl", 30, "it keeps its model", sites)
        assert "no site is called" in hub.cli("renew", "shop", ok=False).stderr
        assert "former name shop" in hub.cli("token", "create", "--name", "shop", *PLACE, ok=False).stderr
        hub.cli("renew", "kehl")
        assert (claims(shop).names, claims(shop).tier) == (("kehl", "shop"), "regional")

        samples = shop.state_dir / "samples/former"
        samples.mkdir(parents=True)
        shop.configure(f'[fleet]\ndelegate = ["*"]\n[datasets.sales]\npath = "{ROOT}/examples"\nresidency = ["DE"]')
        shop.cli("reload")
        abroad = ("move", "kehl", "--jurisdiction", "FR")
        assert "no running site would serve shop" in hub.cli("site", *abroad, ok=False).stderr
        refused = hub.cli("site", *abroad, "--force", ok=False)
        assert "--yes" in refused.stderr
        for words in ("deletes  model shop:", "samples of dataset former", "[datasets.sales] must stay in DE"):
            assert words in refused.stdout
        assert hub.get("/1/moves")["moves"] == []
        assert "has not consented" in waiting(hub, *abroad, "--force", "--yes")
        wait_for(lambda: len(shop.admin.post("/1/sites/-/move")["waits_for"]) == 2, 30, "the shop waits", sites)
        assert "[datasets.sales]" in shop.cli("site", "consent", "fr").stdout
        assert (claims(shop).jurisdiction, samples.exists()) == ("DE", True)
        assert [*(shop.state_dir / "blobs/data").iterdir()]
        shop.configure()
        shop.cli("reload", ok=False)  # it may restart before it answers
        arrives(hub, shop, name="kehl", jurisdiction="FR")
        assert ([*(shop.state_dir / "blobs/data").iterdir()], samples.exists()) == ([], False)
        shop.stop()
        wait_for(
            lambda: fetch_status(hub, first_certificate, digest) == 403, 30, "its old certificate is no use", sites
        )

        shop.start()
        arrives(hub, shop, name="kehl", jurisdiction="FR")
        assert keystore.load(shop.identity_dir).site == key
        waiting(hub, "move", "kehl", "--jurisdiction", "DE", "--yes")
        hub.cli("site", "move", "kehl", "--cancel")
        assert hub.get("/1/moves")["moves"] == []


def test_a_move_is_audited_and_outlives_a_restore():
    with that_met({"hub": "DE", "shop": "DE"}) as (hub, shop):
        backup = str(shop.folder / "backup"), "--passphrase-file", str(hub.folder / "passphrase")
        shop.cli("backup", *backup)
        logs = [shop.state_dir / name for name in ("jobs/.logs/gone-12345678.log", "model-logs/gone.log")]
        for log in logs:
            log.parent.mkdir(exist_ok=True)
            log.write_text("a row")
        shop.cli("site", "consent", "FR")
        told = hub.cli("site", "move", "shop", "--jurisdiction", "FR", "--yes", "--timeout", "5m").stdout
        commands = shop.json("audit", "report").get("commands", [])
        shop.cli("audit", "verify")
        shop.stop()
        assert hub.get("/1/moves")["moves"] == []
        shop.cli("restore", *backup, "--replace")
        shop.start()
        arrives(hub, shop, jurisdiction="FR")
        assert "backups" in told
        assert not any(log.exists() for log in logs)
        assert {command["command"] for command in commands} == {"move: consent to FR", "move: jurisdiction DE -> FR"}
        assert hub.get("/1/trust")["admins"][0][:8] in commands[-1]["by"]


@pytest.mark.prove
class TestBehindRouters:
    pytestmark = NEEDS_ROUTERS

    def test_no_request_fails_and_older_sites_follow(self):
        with internet() as net:
            hub = net.site("hub", net.server("hub")).found()
            old = net.site("old", net.server("old"), kind=ReleasedSite)
            old.program = released_program(net.folder / "released")
            image = '[fleet]\nmove_to = ["FR"]\n[network]\nrelay_in = ["DE"]'
            a, b = (net.site(name, net.shop(name), image) for name in "ab")
            sites = [hub, *(site.join(hub) for site in (old, a, b))]
            all_meet([hub, a, b])
            push_doubling(hub, a)
            for caller in (hub, b):
                answers(caller, a)
            admin = ("--admin-key", str(hub.identity_dir / "admin.key"))
            with no_request_fails("a", hub, a, b):
                b.cli("site", "rename", "a", "kehl", *admin)
                b.cli("site", "move", "kehl", "--jurisdiction", "FR", "--region", "west", *admin)
                hub.cli("site", "rename", "hub", "centre")
            wait_for(lambda: "centre" in old.alive(), 60, "the older site knows the new name", sites)
            assert "older version" in hub.cli("site", "rename", "old", "x", ok=False).stderr


@pytest.mark.prove
def test_a_site_that_is_off_follows_later_and_its_replacement_keeps_its_models():
    with that_met({"hub": "DE", "shop": "DE"}) as sites:
        hub, shop = sites
        push_doubling(hub, shop)
        token_for(hub, "promised")
        assert "join token" in waiting(hub, "rename", "shop", "promised", "--timeout", "10s")
        shop.stop()
        assert "does not respond" in waiting(hub, "rename", "shop", "kehl")
        assert "is being renamed" in hub.cli("site", "rename", "hub", "kehl", ok=False).stderr
        shop.start()
        arrives(hub, shop, name="kehl")
        shop.stop()
        spare = Daemon(hub.folder.parent, "kehl")
        with running(spare):
            spare.cli("join", token_for(hub, "kehl"))
            spare.start().wait_ready()
            wait_for(lambda: served_by(hub, "shop") == "kehl", 60, "the replacement serves", [hub, spare])
            hub.cli("site", "rename", "kehl", "bonn")
            assert {member["name"] for member in hub.get("/1/members")["members"]} == {"hub", "bonn"}
            push = ("model", "push", str(ROOT / "examples/double.onnx"), "--name", "shop", "--no-check")
            assert "no site" not in hub.cli(*push, "--version", "2", "--sites", "shop").stderr
            hub.cli(*push, "--version", "3", "--sites", "bonn")
            assert "that name becomes free" in hub.cli("site", "move", "bonn").stdout
            token_for(hub, "shop")


@pytest.mark.prove
def test_a_moved_site_keeps_its_privacy_ledger_and_its_audit_log():
    def bind(site):
        (path := site.folder / "visits.csv").write_text("age\n" + "".join(f"{20 + n / 50}\n" for n in range(3000)))
        site.configure(
            f'[fleet]\nmove_to = ["FR"]\n[datasets.visits]\npath = "{path}"\nstatistics = ["*"]\n'
            "[datasets.visits.privacy]\nepsilon_total = 4.0"
        )

    with that_met(dict.fromkeys(("hub", "a", "b"), "DE"), bind) as (hub, shop, _):
        describe = ("dataset", "describe", "visits", "--epsilon", "1", "--range", "age=0,100")
        hub.cli(*describe)
        before = shop.get("/1/privacy")["datasets"]
        hub.cli("site", "move", "a", "--name", "lyon", "--jurisdiction", "FR")
        assert shop.get("/1/privacy")["datasets"] == before
        hub.cli(*describe)
        assert shop.get("/1/privacy")["datasets"][0]["spent"] > before[0]["spent"] > 0
        shop.cli("audit", "verify")


@pytest.mark.prove
def test_a_job_goes_on_without_a_site_that_leaves_its_residency():
    with that_met(dict.fromkeys(("hub", "a", "b", "c"), "DE"), digits(200)) as sites:
        hub = sites[0]
        job = submit_job(hub, rounds=5000, residency=["DE"])

        def round_():
            return hub.json("job", "show", job)["round"]

        def plan(site):
            return hub.json("site", "move", site.name, "--jurisdiction", "FR", "--dry-run")

        wait_for(lambda: all((site.state_dir / "jobs" / job).exists() for site in sites) and round_(), 120, "it trains")
        (leaving,) = (site for site in sites if "committee" not in " ".join(plan(site)["waits_for"]))
        assert f"the files of job {job}" in leaving.cli("site", "consent", "FR").stdout
        hub.cli("site", "move", leaving.name, "--jurisdiction", "FR", "--yes")
        then = round_()
        wait_for(lambda: round_() > then + 2, 120, "the job goes on", sites)
        assert [*(leaving.state_dir / "blobs/data").iterdir()] == []
        assert not (leaving.state_dir / "jobs" / job).exists()


@pytest.mark.prove
def test_a_name_that_comes_into_use_while_a_rename_waits_is_not_lost():
    with that_met({"hub": "DE", "shop": "DE"}) as sites:
        hub, shop = sites
        shop.stop()
        waiting(hub, "rename", "shop", "kehl")
        push_doubling(hub, shop)
        shop.start()
        wait_for(lambda: "deployment.shop" in str(shop.admin.post("/1/sites/-/move")), 20, "it says why", sites)
        hub.cli("site", "rename", "shop", "kehl")
        wait_for(lambda: served_by(hub, "shop") == "kehl", 30, "it keeps its model", sites)
        hub.cli("site", "revoke", "kehl", "--yes")
        shop.stop()
        hub.cli("restart", "--force")
        with running(spare := Daemon(hub.folder.parent, "kehl")):
            spare.cli("join", token_for(hub, "kehl"))
            assert claims(spare).names == ("kehl", "shop")


@pytest.mark.prove
def test_an_admin_learns_that_another_order_has_won():
    with that_met({"hub": "DE", "shop": "DE"}) as (hub, _), ThreadPoolExecutor() as pool:
        token_for(hub, "promised")
        first = pool.submit(hub.cli, "site", "rename", "shop", "promised", "--timeout", "30s", ok=False)
        wait_for(lambda: hub.get("/1/moves")["moves"], 30, "the first order")
        hub.cli("site", "rename", "shop", "kehl")
        assert "another order has replaced" in first.result().stderr


@pytest.mark.prove
def test_of_two_servers_of_a_model_only_one_can_be_retired():
    with that_met(dict.fromkeys(("hub", "a", "b"), "DE")) as (hub, a, b), ThreadPoolExecutor() as pool:
        hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "m", "--sites", "a,b", "--no-check")
        first = pool.submit(hub.cli, "site", "retire", "a", "--grace", "15s", ok=False)
        a.wait_for_log("drained by")
        site = b.get("/1/status")["site"]
        wait_for(lambda: hub.get("/1/dependents", site=site)["only_served"], 5, "a does not count")
        assert "no other site serves m" in hub.cli("site", "retire", "b", ok=False).stderr
        b.cli("drain")
        assert "no other site serves m" in first.result().stderr
        wait_for(lambda: served_by(hub, "m") == "a", 30, "a serves again")


@pytest.mark.prove
def test_retiring_a_revoked_machine_does_not_drain_its_successor():
    with that_met({"hub": "DE", "shop": "DE"}) as (hub, shop), running(spare := Daemon(hub.folder.parent, "spare")):
        former = shop.get("/1/status")["site"]
        hub.cli("site", "retire", "shop", "--grace", "1s")
        spare.cli("join", token_for(hub, "shop"))
        spare.start().wait_ready()
        wait_for(lambda: hub.admin.post("/1/sites/shop/move"), 30, "the successor answers")
        hub.cli("site", "retire", former, "--grace", "1s")
        assert "drained by" not in spare.log()


@pytest.mark.prove
def test_grpc_calls_and_fleet_settings_outlive_a_rename_and_its_reversal():
    def keep_asking(site):
        tensor = triton.InferInput("x", [1, 2], "FP32").set_data_from_numpy(np.ones((1, 2), np.float32))
        with triton.InferenceServerClient(f"{site.host}:8001") as client:
            while not is_over.wait(0.05):
                client.infer("shop", [tensor], client_timeout=patient(60))

    with that_met({"hub": "DE", "shop": "DE"}) as sites, ThreadPoolExecutor() as pool:
        (hub, shop), is_over = sites, Event()
        push_doubling(hub, shop)
        (file := hub.folder / "one.toml").write_text(
            '[settings.one]\nsites = ["shop"]\nserving.shares = ["till=4"]\nrollout.observe_s = 1'
        )
        hub.cli("apply", str(file))
        wait_for(lambda: served_by(hub, "shop") and "till=4" in shop.cli("settings", "show").stdout, 60, "both", sites)
        asking = pool.map(keep_asking, sites)
        try:
            for before, after in (("shop", "kehl"), ("kehl", "shop")):
                hub.cli("site", "rename", before, after)
                assert "till=4" in hub.cli("settings", "show", after).stdout
        finally:
            is_over.set()
        list(asking)
        assert claims(shop).names == ("shop",)


@pytest.mark.prove
class TestWithAnOlderIssuer:
    pytestmark = NEEDS_ROUTERS

    def test_a_rename_waits_for_its_upgrade(self):
        with internet() as net:
            hub = net.site("hub", net.server("hub"), kind=ReleasedSite)
            hub.program = released_program(net.folder / "released", "e815cd27")
            shop = net.site("shop", net.server("shop")).join(hub.found())
            all_meet([hub, shop])
            admin = ("--admin-key", str(hub.identity_dir / "admin.key"))
            assert "too old to certify" in waiting(shop, "rename", "shop", "kehl", "--timeout", "10s", *admin)
            arrives(hub.upgrade(), shop, name="kehl")


def test_a_rename_waits_for_the_maintenance_window_unless_it_is_urgent():
    with that_met({"hub": "DE", "shop": "DE"}) as (hub, shop):
        window = time.strftime("%H:00-%H:30", time.localtime(wall_s() + 3 * 3600))
        shop.configure(f'[maintenance]\nwindows = ["{window}"]')
        shop.cli("reload")
        hub.cli("site", "rename", "shop", "kehl", "--now")
        assert "maintenance window" in waiting(hub, "rename", "kehl", "bonn")
        wait_for(lambda: hub.admin.post("/1/sites/kehl/move")["waits_for"], 30, "the site has the order", [hub, shop])
        assert claims(shop).name == "kehl"
        shop.configure('[maintenance]\nwindows = ["00:00-24:00"]')
        shop.cli("reload")
        arrives(hub, shop, name="bonn")
