"""An admin manages real sites in Chromium behind nginx. The shop accepts no calls. The tests build on each other."""

import base64
import getpass
import json
import re
import socket
from contextlib import suppress

import aiohttp
import psutil
import pytest
import pytest_asyncio
from chromium import Chromium
from daemon_cluster import admit, found, running, scratch, start_together, wait_for
from page_actions import DIALOG, SUBMIT, act, begin, finish
from page_client import signed_in
from serving_site import MAGIKA
from test_page_proxy_process import ACCOUNTS, PORT, URL, from_manual, listens, proxy
from test_page_reviews_process import check_view, deploy, shows, status_of

from agent.drivers.system import keystore

pytestmark = [pytest.mark.process, pytest.mark.timeout(600), pytest.mark.asyncio(loop_scope="module")]

PEOPLE = "#/people"
ENDED_SESSIONS = """location = /login { default_type text/html; return 200 "Sign in"; }
set $ended "$http_ended$uri";
if ($ended ~ ^redirect/atoll) { return 302 https://$host/login; }
if ($ended ~ ^form/atoll) { rewrite ^ /login last; }"""
DEFAULT_LIMIT = """if ($http_limited) { rewrite ^/atoll/(.*) /limited/$1 last; }
location /limited/ { proxy_pass http://HOST:8003/; }"""


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        hub = found(folder, "hub")
        hub.configure(from_manual("toml").replace("www-data", getpass.getuser()) + f'host = "{hub.host}"')
        shop = admit(hub, "shop", extra='[network]\ninbound = false\n[fleet]\ndelegate = ["listen"]')
        (folder / "users").write_text("dana:{PLAIN}word\nomar:{PLAIN}word\n")
        more = ACCOUNTS + ENDED_SESSIONS + DEFAULT_LIMIT.replace("HOST", hub.host)
        with running(hub, shop), proxy("nginx", hub.host, folder, more):
            start_together(hub, shop)
            wait_for(lambda: listens(hub.host, 8003), what="the web UI listens")
            wait_for_answer(hub, "shop")
            yield hub, shop


def wait_for_answer(hub, name) -> None:
    """A site that accepts no calls is alive before it can be asked."""
    wait_for(lambda: name in hub.alive() and hub.admin.post(f"/1/sites/{name}/report"), 120, f"{name} answers", [hub])


def apply(hub, text: str) -> None:
    (file := hub.folder / "fleet.toml").write_text(text)
    hub.cli("apply", str(file))


def is_command(process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return "agent.features.web_ui.cli.command_for_page" in process.cmdline()
    return False


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(sites, tmp_path_factory):
    flags = "--ignore-certificate-errors", f"--host-resolver-rules=MAP * {sites[0].host}:{PORT}"
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"), *flags)
        await browser.show(1280, 900)
        await browser.call("Network.enable")
        yield browser
        await browser.close()


async def become(browser, user, **more) -> None:
    basic = base64.b64encode(f"{user}:word".encode()).decode()
    await browser.call("Network.setExtraHTTPHeaders", headers={"Authorization": f"Basic {basic}", **more})


async def ask_hub(browser, question, **arguments) -> dict:
    options = json.dumps({"method": "POST", "body": json.dumps({"arguments": arguments})})
    return await browser.run(f"fetch('1/sites/hub/{question}', {options}).then(one => one.json())")


async def check_both_widths(browser, name) -> None:
    await check_view(browser, name)
    await browser.show(360, 800, is_dark=True)
    await browser.until("document.documentElement.scrollWidth <= 360")
    await check_view(browser, f"{name}-phone")
    await browser.show(1280, 900)


async def test_an_account_does_not_sign_with_the_key_of_the_site(sites, browser) -> None:
    hub, _ = sites
    await become(browser, "omar")
    await browser.go(URL)
    await browser.until("!!document.querySelector('nav a')")
    await begin(browser, PEOPLE, "Create an application key", name="till", scope="read")
    await browser.click("dialog:has(#signing-key) button")
    assert "your signature is missing" in await finish(browser, "failed")
    assert hub.get("/1/applications/tokens")["tokens"] == []


async def test_an_account_adds_a_site_but_replaces_none(browser) -> None:
    place = {"region": "north", "tier": "edge", "jurisdiction": "DE"}
    assert "token" in await ask_hub(browser, "token", name="new", **place)
    for question, more in (("token", place), ("accept", {"machine": "00" * 32, "replace": True})):
        assert "needs an admin's key" in str(await ask_hub(browser, question, name="shop", **more))


async def test_the_audit_log_names_who_has_used_the_page_at_its_own_site(sites) -> None:
    hub, _ = sites
    wait_for(lambda: "account 'omar'" in hub.cli("audit", "report").stdout, 60)
    hub.cli("audit", "verify")


async def test_a_wrong_key_file_can_be_corrected_and_no_challenge_expires_meanwhile(sites, browser) -> None:
    hub, shop = sites
    before = shop.get("/1/status")["certificate"]["expires_at"]
    keystore.make_admin(hub.folder / "other.key")
    await begin(browser, "#/sites/shop", "Renew")
    await browser.choose_file("#signing-key", hub.folder / "other.key")
    await browser.until("document.querySelector('#signing-key + p').innerText.includes('not the key of an admin')")
    await browser.run("performance.clearResourceTimings()")
    await browser.choose_file("#signing-key", hub.identity_dir / "admin.key")
    assert "Renewed by hub" in await finish(browser)
    assert shop.get("/1/status")["certificate"]["expires_at"] > before
    await browser.until(f"performance.getEntriesByName('{URL}1/sites/shop/challenge').length")


async def test_the_next_account_in_a_browser_does_not_inherit_a_sign_in_with_a_key(sites, browser) -> None:
    await browser.run(f"location.hash = '{PEOPLE}'")
    await browser.click("#sign-out")
    await browser.choose_file("#key", sites[0].identity_dir / "admin.key")
    await shows(browser, "(you)")
    assert "token" in await ask_hub(browser, "token", name="shop", region="north", tier="edge", jurisdiction="DE")
    await become(browser, "dana")
    reads = ("1/trust", "1/people", "1/applications/tokens", "1/settings/overview")
    changes = ("commands", "commands/0", "1/sites/hub/restart", "1/sites/hub/log", "1/moves/plan")
    for route in (*(f"GET {read}" for read in reads), *(f"POST {change}" for change in changes)):
        assert await status_of(browser, route) == 403, route
    await become(browser, "omar")


async def test_a_group_loses_its_role_at_a_reload(sites, browser) -> None:
    hub, _ = sites
    await become(browser, "dana")
    before = hub.config.read_text()
    for text, status in ((before.replace("staff=viewer", "staff=admin"), 200), (before, 403)):
        hub.config.write_text(text)
        hub.cli("reload")
        assert await status_of(browser, "GET 1/people") == status
    await become(browser, "omar")


@pytest.mark.parametrize("how", ["redirect", "form"])
async def test_the_sign_in_page_of_a_proxy_is_not_taken_for_success(how, browser) -> None:
    await browser.run("location.hash = '#/sites/hub'")
    await browser.click(".drain")
    await become(browser, "omar", Ended=how)
    await browser.click("dialog .primary")
    await browser.until("messages.innerText.includes('Reload the page to sign in again')")
    assert "draining" not in await browser.run("messages.innerText")
    await become(browser, "omar")
    await browser.click("#messages button")


async def test_a_site_is_drained_and_its_log_followed(sites, browser) -> None:
    hub, shop = sites
    await browser.run("location.hash = '#/sites/shop'")
    await browser.until("document.querySelector('.site-details h2').innerText === 'shop'")
    for following in ("Undrain", "Drain"):
        await browser.click(".drain")
        await browser.click("dialog .primary")
        await browser.until(f"document.querySelector('.drain').innerText === '{following}'")
        assert (shop.state_dir / "drained").exists() == (following == "Undrain"), "a reboot would not end it"
    hub.wait_for_log("'omar' (admin) asks the web UI for POST '/1/sites/shop/drain'")
    await check_both_widths(browser, "panel")
    await browser.click(".drain + button")
    await browser.until("document.querySelector('.log pre').innerText.includes('undrained by admin')")
    await browser.click(".log [type=search]")
    await browser.press("read again")
    shop.cli("reload")
    await browser.until("/^.*read again for the operator$/.test(document.querySelector('.log pre').innerText)")
    await check_view(browser, "log")
    await browser.click(".log .answers button")


async def test_a_model_is_uploaded_through_the_proxy(sites, browser) -> None:
    assert MAGIKA.stat().st_size > 1 << 20, "nginx's default limit"
    await browser.run("location.hash = '#/models/-deploy'")
    await browser.click("[aria-label='Serve it at'] :nth-child(3)")
    await browser.click(".site-picker [value=shop]")
    await become(browser, "omar", Limited="yes")
    await deploy(browser, MAGIKA, "types")
    await browser.until("document.body.innerText.includes('client_max_body_size')")
    await browser.until("!!document.querySelector('.deploying .bad')")
    await become(browser, "omar")
    await deploy(browser, MAGIKA, "types")
    await browser.until("document.querySelector('.deploying .good')?.innerText === 'deployed'")
    assert sites[1].model("types", "1")["state"] == "ready"


async def test_a_site_is_renamed_and_a_move_abroad_warns_of_its_consent(sites, browser) -> None:
    hub, shop = sites
    assert "is taken" in await act(browser, "#/sites/shop", "Rename", "failed", name="hub")
    await act(browser, "#/sites/shop", "Rename", name="store")
    assert shop.get("/1/status")["name"] == "store"
    await browser.until("document.querySelector('.site-details h2').innerText === 'store'")
    assert "consent" in await act(browser, "#/sites/store", "Move", "warned", jurisdiction="FR", force=True)
    assert hub.get("/1/moves")["moves"] == []


async def test_a_move_says_which_settings_change_before_it_is_signed(sites, browser) -> None:
    hub, _ = sites
    apply(hub, '[settings.west]\nregions = ["west"]\nserving.queue_max_s = 2.0')
    assert "settings.west" in await act(browser, "#/sites/store", "Move", "warned", region="west")
    assert hub.get("/1/moves")["moves"] == []


@pytest.mark.prove
async def test_failed_settings_are_tried_again(sites, browser) -> None:
    hub, shop = sites
    with socket.create_server((shop.host, 8101)):
        apply(hub, '[settings.port]\nsites = ["store"]\nlisten.grpc_port = 8101\nrollout.observe_s = 1')
        await browser.run("location.hash = '#/settings/port'")
        await shows(browser, "would not start")
        await check_both_widths(browser, "failed-settings")
    await act(browser, "#/settings/port", "Try again")
    await shows(browser, "Wave 1: 1 done")
    wait_for(lambda: listens(shop.host, 8101), 120, "the shop has the port", sites)
    wait_for_answer(hub, "store")


async def test_going_back_from_paused_settings_restores_the_values_before_them(sites, browser) -> None:
    hub, _ = sites
    apply(hub, '[settings.logs.log]\nlevel = "debug"')
    await browser.click("nav [href='#/settings']")
    await shows(browser, "not in effect at 2 sites")
    await check_view(browser, "all-settings")
    await browser.click("td [title=logs]")
    await shows(browser, "delegate")
    for share in (2, 4):
        apply(hub, f'[settings.shops]\nserving.shares = ["till={share}"]\nrollout.observe_s = 3000')
    for button in ("Pause", "Resume", "Pause"):
        await act(browser, "#/settings/shops", button)
        assert hub.get("/1/settings/rollouts", name="shops")["documents"][0]["is_paused"] == (button == "Pause")
    await shows(browser, "Wave 2:")
    await check_both_widths(browser, "settings")
    await act(browser, "#/settings/shops", "Go back")
    await shows(browser, 'serving.shares = ["till=2"]')


async def test_going_back_asks_before_it_restarts_sites_outside_their_windows(sites, browser) -> None:
    hub, _ = sites
    for rows in (8, 4):
        apply(hub, f'[settings.batches]\nregions = ["nowhere"]\nserving.batch_rows_max = {rows}')
    assert "outside their maintenance windows" in await act(browser, "#/settings/batches", "Go back", "warned")
    wait_for(lambda: not any(map(is_command, hub.children())), what="cancelling ends the command")
    assert "batch_rows_max = 4" in hub.cli("get", "settings", "batches").stdout
    await act(browser, "#/settings/batches", "Go back")
    assert "batch_rows_max = 8" in hub.cli("get", "settings", "batches").stdout


async def test_people_are_added_and_removed(sites, browser) -> None:
    hub, _ = sites
    key = keystore.make_admin(hub.folder / "ines").public_key().public_bytes_raw().hex()
    assert "<b>" in await act(browser, PEOPLE, "Add a submitter", "failed", name="<b>", key=key)
    for role in ("submitter", "reviewer"):
        await act(browser, PEOPLE, f"Add a {role}", name="ines", key=key)
        await act(browser, PEOPLE, f"Remove {role} ines")
        assert [(row["name"], row["is_active"]) for row in hub.json(role, "list")[f"{role}s"]] == [("ines", False)]
    admin = hub.get("/1/trust")["admins"][0][:16]
    told = await act(browser, PEOPLE, f"Remove admin {admin}")
    assert "types:1" in told
    assert f"atoll admin remove {admin}" in told
    assert "it is the only working issuer" in await act(browser, PEOPLE, "Retire hub", "failed")


async def test_keys_are_shown_once_and_revoked(sites, browser) -> None:
    hub, shop = sites
    told = await act(browser, PEOPLE, "Create an application key", name="till", scope="read, infer:types")
    token = re.search(r"only now\.\s+(\S{30,})", told)[1]
    await act(browser, PEOPLE, "Create an enrolment key", name="shops", region="north", jurisdiction="DE")
    await act(browser, PEOPLE, "Change enrolment key shops", limit="7")
    await shows(browser, "0 of 7")
    assert token not in hub.log() + await browser.run("document.body.innerText")
    await check_both_widths(browser, "people")
    await act(browser, PEOPLE, "Revoke till of the cluster")
    wait_for(lambda: [row["state"] for row in shop.get("/1/applications/tokens")["tokens"]] == ["revoked"], 120)
    local, page = signed_in(hub)  # after `atoll ui`, the site's own key signs
    with local.open(f"{page}/commands", b'{"command": "enrol key revoke", "names": ["shops"]}', timeout=120) as lines:
        assert b'{"code": 0}' in lines.read()
    assert hub.get("/1/enrolment")["keys"][0]["state"] == "revoked"


async def test_another_site_and_that_of_the_page_restart(sites, browser) -> None:
    """This comes late, because from here on the hub starts a new Python for each command."""
    hub, shop = sites
    assert "no other site serves types:1" in await act(browser, "#/sites/store", "Restart", "failed")
    for name, site in (("store", shop), ("hub", hub)):
        before = site.admin.post("/1/sites/-/report")["boot_epoch"]
        await act(browser, f"#/sites/{name}", "Restart", force=True)
        assert site.admin.post("/1/sites/-/report")["boot_epoch"] != before
    wait_for_answer(hub, "store")


@pytest.mark.prove
async def test_the_site_of_the_page_is_renamed_and_moved(sites, browser) -> None:
    await act(browser, "#/sites/hub", "Rename", name="centre")
    await browser.until("whereabouts.innerText.endsWith('at centre')")
    await act(browser, "#/sites/centre", "Move", region="south", tier="regional")
    assert sites[0].get("/1/status")["region"] == "south"
    wait_for_answer(sites[0], "store")


async def test_a_site_is_removed_on_a_phone_only_after_its_name_and_the_warnings(sites, browser) -> None:
    hub, _ = sites
    (shop,) = (site["id"] for site in hub.get("/1/trust")["sites"] if not site["self"])
    wait_for(lambda: hub.get("/1/dependents", site=shop)["only_served"], 120, "the shop serves its model", sites)
    await browser.show(360, 800)
    await browser.click("#menu")
    await check_view(browser, "menu")
    await browser.click("nav [href='#/sites']")
    await begin(browser, "#/sites/store", "Remove", confirm="stor")
    assert await browser.run(f"{DIALOG}.dataset.state") == "form"
    await browser.click("[name=confirm]")
    await browser.press("e")
    await browser.click(SUBMIT)
    await browser.until(f"{DIALOG}.innerText.includes('no other site serves types:1')")
    await check_view(browser, "warning")
    (command,) = filter(is_command, hub.children())
    await finish(browser, "warned")
    wait_for(lambda: not command.is_running(), what="cancelling ends the command")
    assert hub.get("/1/trust")["revoked"] == []
    await act(browser, "#/sites/store", "Remove", confirm="store", reason="--closed")
    assert [(row["name"], row["reason"]) for row in hub.get("/1/trust")["revoked"]] == [("store", "--closed")]


@pytest.mark.prove
async def test_an_issuer_is_retired_but_its_key_is_removed_only_in_a_terminal(sites, browser) -> None:
    hub, _ = sites
    spare = admit(hub, "spare")
    with running(spare):
        spare.start().wait_ready()
        wait_for(lambda: "spare" in hub.alive(), 120, "the spare has joined", [hub, spare])
        hub.cli("issuer", "add", "spare", "--passphrase-file", str(hub.folder / "passphrase"))
        wait_for(lambda: spare.get("/1/trust")["own_issuer"], 120, "the spare is an issuer", [spare])
        name = hub.get("/1/status")["name"]
        await act(browser, PEOPLE, f"Retire {name}")
        assert {site["issuer"] for site in hub.get("/1/trust")["sites"]} == {spare.get("/1/trust")["own_issuer"]}
        await act(browser, PEOPLE, f"Reinstate {name}")
        assert "atoll site retire" in await act(browser, "#/sites/spare", "Remove", "failed", confirm="spare")
        assert "It keeps issuer key" in await act(browser, "#/sites/spare", "Remove", confirm="spare", at_once=True)
