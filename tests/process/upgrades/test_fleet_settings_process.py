"""Settings from the catalog at real sites: two shops behind routers, a hub that delegates nothing, an older site."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event

import pytest
from daemon_cluster import PATIENCE, has_finished, submit_job, wait_for, write_digits
from nat_networks import NEEDS_ROUTERS, internet
from network_scenarios import all_meet, answers, doubles, push_doubling
from released_sites import ReleasedSite, released_program
from rounds_faults import view

from agent.cli.shared.catalog_document_submission import submit_bodies
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import UsageError
from tests.effort import PROVES
from tests.settings_documents import settings

pytestmark = [*NEEDS_ROUTERS, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def sites():
    with internet() as net:
        data = write_digits(net.folder / "data/digits", part=0, samples=200)
        image = f'[fleet]\nlabels = ["shop"]\ndelegate = ["datasets", "network", "listen"]\npaths = ["{data.parent}"]\n'
        hub = net.site("hub", net.server("hub")).found()
        old = net.site("old", net.server("old"), kind=ReleasedSite)
        old.program = released_program(net.folder / "released")
        a = net.site("a", net.shop("a"), f"{image}[serving]\nqueue_max_s = 3.0")
        b = net.site("b", net.shop("b"), image)
        every = [hub, *(site.join(hub) for site in (old, a, b))]
        all_meet([hub, a, b])
        yield {site.name: site for site in every}


def apply(sites, name, text, observe_s=1, healthy_s=300):
    file = sites["hub"].folder / "fleet.toml"
    terms = f"rollout = {{observe_s = {observe_s}, healthy_s = {healthy_s}}}"
    file.write_text(f"[settings.{name}]\n{terms}\n{text}\n")
    return sites["hub"].cli("apply", str(file)).stdout


def stages(sites, name):
    (found,) = sites["hub"].get("/1/settings/rollouts", name=name)["documents"]
    return {row["name"]: row["stage"] for wave in found["waves"] for row in wave}


def wait_until(sites, name, **wanted):
    def is_so():
        found = stages(sites, name)
        assert wanted.items() <= found.items(), found
        return True

    wait_for(is_so, 90, f"settings.{name} at {wanted}", list(sites.values()))


def shown(sites, name):
    rows = sites["hub"].json("settings", "show", name)["settings"]
    return {row["key"]: (row["value"], row["origin"]) for row in rows}


def reasons(sites, name):
    (found,) = sites["hub"].json("settings", "status", name)["documents"]
    return {row["name"]: row["reason"] for wave in found["waves"] for row in wave}


def starts(site):
    return site.get("/1/status")["boot_epoch"]


def test_shops_get_a_data_set_and_a_site_that_delegates_nothing_says_that_it_refuses(sites):
    hub, data = sites["hub"], sites["hub"].folder.parent / "data/digits"
    text = f'serving.queue_max_s = 2.0\ndatasets.digits.path = "{data}"\ndatasets.digits.privacy.secure_sum = false'
    before = starts(sites["b"])
    apply(sites, "shops", text)
    wait_until(sites, "shops", a="ended", b="ended", hub="refuses", old="older")
    assert "is unchanged" in apply(sites, "shops", text)
    a, b, own = shown(sites, "a"), shown(sites, "b"), shown(sites, "hub")
    assert a["datasets.digits.path"] == b["datasets.digits.path"] == (str(data), "settings.shops")
    assert [settings["serving.queue_max_s"] for settings in (a, b, own)] == [
        (3.0, "file"),
        (2.0, "settings.shops"),
        (1.0, "default"),
    ]
    assert starts(sites["b"]) == before
    assert reasons(sites, "shops")["a"] == "its own file overrides serving.queue_max_s"
    assert "does not delegate datasets.digits" in hub.cli("settings", "status").stdout
    assert "does not delegate datasets.digits" in hub.cli("status").stdout
    wait_for(lambda: "# settings shops" in sites["old"].cli("get").stdout, 30, "the released site has it")
    if PROVES:
        job = submit_job(hub, rounds=1)
        wait_for(lambda: has_finished(view(hub, job)), 120, "the shops train", list(sites.values()))


def test_a_mistyped_site_or_label_is_named_when_it_is_applied_and_listed(sites):
    hub, file = sites["hub"], sites["hub"].folder / "typos.toml"
    text = '[settings.typos]\nsites = ["a", "old", "hubb"]\nlabels = ["shop", "kiosk"]\nserving.queue_max_s = 4.0\n'
    file.write_text(text)
    wanted = [
        "no site is named 'hubb' (did you mean 'hub'?)",
        "no selected site has the label 'kiosk'; the labels of 1 of 2 sites are not known here: old",
    ]
    told = hub.cli("apply", str(file))
    assert "settings typos is new" in told.stdout
    assert f"settings.typos: {wanted[0]}" in told.stderr
    wait_for(lambda: hub.json("settings", "status", "typos")["documents"][0]["warnings"] == wanted, 60)
    assert f"  WARNING: {wanted[0]}" in hub.cli("settings", "status").stdout
    file.write_text(text + "is_active = false\n")
    assert "WARNING" not in hub.cli("apply", str(file)).stderr


def test_the_agent_takes_no_secret_into_the_catalog_whoever_signs_it(sites):
    hub = sites["hub"]
    body = settings('alerts.webhook = "http://127.0.0.1:9/hook"', "leak")
    with pytest.raises(UsageError, match="holds a secret"):
        submit_bodies(hub.admin, keystore.load_admin(hub.identity_dir / "admin.key"), [body])
    assert "leak" not in hub.cli("get", "settings").stdout


def test_a_setting_that_cuts_off_the_first_shop_is_taken_back_and_reaches_no_other(sites):
    before = {name: starts(sites[name]) for name in "ab"}
    apply(sites, "proxy", 'network = {inbound = false, proxy = "http://127.0.0.1:9"}', healthy_s=4 * PATIENCE)

    def outcome():
        found = {stage: name for name, stage in stages(sites, "proxy").items()}
        return found["failed"], found["stopped"]

    first, other = wait_for(outcome, 90, "one shop goes back", list(sites.values()))
    wait_for(lambda: starts(sites[first]) == before[first] + 2, 60, "it restarts", [sites[first]])
    told = wait_for(lambda: reasons(sites, "proxy")[first], 60, "it says why", [sites[first]])
    assert "cannot call" in told or "it hears" in told
    assert starts(sites[other]) == before[other]
    assert shown(sites, first)["network.proxy"] == (None, "default")
    assert shown(sites, first)["datasets.digits.path"][1] == "settings.shops"
    assert "--again" in sites["hub"].cli("settings", "resume", "proxy", ok=False).stderr


def test_a_shop_that_crashes_and_then_cannot_start_with_a_change_goes_back(sites):
    shop = sites["a"]
    text = 'sites = ["a"]\nlisten.metrics_port = 8100'
    apply(sites, "port", text, observe_s=5 * PATIENCE)
    wait_for(lambda: "tcp 8100" in shop.machine.listening(), 60, "it has the port", [shop])
    shop.crash()
    shop.wait_for_orphans()
    with shop.machine.new_socket() as other_program:
        other_program.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other_program.bind(("127.0.0.1", 8100))
        other_program.listen()
        shop.start().wait_ready()
        wait_until(sites, "port", a="failed")
        told = wait_for(lambda: reasons(sites, "port")["a"], 60, "it says why", [shop])
        assert "did not start" in told
        assert "8100" in told
        # Now it finds that out without stopping.
        before = starts(shop)
        sites["hub"].cli("settings", "resume", "port", "--again")
        wait_for(lambda: "would not start" in reasons(sites, "port")["a"], 60, "it fails", [shop])
        assert starts(shop) == before


@contextmanager
def requests_between_shops(sites):
    """Each shop is the only server of a model, for which the hub and the other shop ask; no request may fail."""
    hub, a, b, is_over = sites["hub"], sites["a"], sites["b"], Event()
    pairs = [(hub, a), (hub, b), (a, b), (b, a)]
    for shop in (a, b):
        push_doubling(hub, shop)
    for pair in pairs:
        answers(*pair)

    def keep_asking(pair):
        while not is_over.wait(0.05):
            assert doubles(*pair)

    with ThreadPoolExecutor(len(pairs)) as pool:
        asking = pool.map(keep_asking, pairs)
        try:
            yield
        finally:
            is_over.set()
        list(asking)


@pytest.mark.prove
def test_no_site_restarts_and_no_request_fails_for_a_tighter_protection(sites):
    with requests_between_shops(sites):
        before = [starts(sites[name]) for name in "ab"]
        apply(sites, "relays", 'sites = ["a", "b"]\nnetwork.relay_in = ["FR"]')
        wait_until(sites, "relays", a="ended", b="ended")
        assert [starts(sites[name]) for name in "ab"] == before


def test_a_shop_restarts_outside_its_maintenance_window_only_if_the_operator_says_so(sites):
    hub, shop, old = sites["hub"], sites["a"], sites["old"]
    hour, before = time.strftime("%H", time.gmtime(wall_s() + 12 * 3600)), starts(shop)
    name, terms = 'name = "night"\n', 'sites = ["a"]\nrollout.observe_s = 1\n'
    window = (
        f'[settings.window]\n{terms}maintenance = {{windows = ["{hour}:00-{hour}:30"], time_zone = "Asia/Tokyo"}}\n'
    )
    hub.cli("apply", "-", text=name + window)
    wait_until(sites, "window", a="ended")
    assert f"{hour}:00 JST" in hub.cli("restart", "a", ok=False).stderr
    slots = f"[settings.night]\n{terms}priority = 9\nserving.slots = 24\n"
    hub.cli("apply", "-", text=name + window + slots)
    wait_for(lambda: f"{hour}:00 JST" in reasons(sites, "night")["a"], 60, "it says until when", [shop])
    assert (stages(sites, "night"), starts(shop)) == ({"a": "waiting"}, before)
    hub.cli("settings", "resume", "night", "--now")
    wait_until(sites, "night", a="ended")
    assert starts(shop) == before + 1
    assert "settings window is pruned" in hub.cli("apply", "--prune", "-", text=name + slots).stdout
    wait_for(lambda: shown(sites, "a")["maintenance.windows"][1] == "default", 60, "the window is gone", [shop])
    wait_for(lambda: "file night" in old.cli("get").stdout, 60, "the older site keeps the file's record", [old])


@pytest.mark.prove
def test_no_request_fails_while_an_only_server_restarts_to_take_a_setting_back(sites):
    shop = sites["a"]
    with requests_between_shops(sites):
        before = starts(shop)
        apply(sites, "restart", 'sites = ["a"]\nlisten.grpc_port = 8101', observe_s=20)
        wait_for(lambda: starts(shop) == before + 1, 60, "it restarts", [shop])
        answers(sites["hub"], shop)
        apply(sites, "restart", 'sites = ["a"]\nis_active = false')
        wait_for(lambda: starts(shop) == before + 2, 60, "it goes back", [shop])
        answers(sites["hub"], shop)


@pytest.mark.prove
def test_a_setting_that_stops_a_model_is_taken_back(sites):
    hub, shop = sites["hub"], sites["b"]
    push_doubling(hub, shop)
    answers(shop, shop)
    apply(sites, "memory", 'sites = ["b"]\nserving.worker_memory_bytes = 1000000', healthy_s=8)
    wait_until(sites, "memory", b="failed")
    answers(shop, shop)


@pytest.mark.prove
def test_an_upgraded_site_takes_what_it_has_passed_on_and_a_rollback_goes_back(sites):
    apply(sites, "all", "serving.text_max_s = 100")
    wait_until(sites, "all", a="ended", b="ended", hub="ended", old="older")
    sites["old"].upgrade()
    wait_until(sites, "all", old="ended")
    apply(sites, "all", "is_active = false")
    wait_for(lambda: not stages(sites, "all") and shown(sites, "old")["serving.text_max_s"][1] == "default", 90)
    sites["hub"].cli("rollback", "settings", "all")
    wait_until(sites, "all", a="ended", b="ended", hub="ended", old="ended")
    assert shown(sites, "old")["serving.text_max_s"] == (100, "settings.all")
