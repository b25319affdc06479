"""An admin manages real sites in Chromium behind nginx. The shop accepts no calls. The tests build on each other."""

import base64
import getpass
import re

import aiohttp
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


@pytest.fixture(scope="module")
def sites():
    with scratch() as folder:
        hub = found(folder, "hub")
        hub.configure(from_manual("toml").replace("www-data", getpass.getuser()) + f'host = "{hub.host}"')
        shop = admit(hub, "shop", extra="[network]\ninbound = false")
        (folder / "users").write_text("dana:{PLAIN}word\nomar:{PLAIN}word\n")
        with running(hub, shop), proxy("nginx", hub.host, folder, ACCOUNTS + ENDED_SESSIONS):
            start_together(hub, shop)
            wait_for(lambda: listens(hub.host, 8003), what="the web UI listens")
            yield hub, shop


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


async def test_the_next_account_in_a_browser_does_not_inherit_a_sign_in_with_a_key(sites, browser) -> None:
    await browser.click("#sign-out")
    await browser.choose_file("#key", sites[0].identity_dir / "admin.key")
    await shows(browser, "(you)")
    await become(browser, "dana")
    reads = ("1/trust", "1/people", "1/applications/tokens", "1/settings/overview")
    changes = ("commands", "commands/0", "1/sites/hub/restart", "1/sites/hub/log", "1/moves/plan")
    for route in (*(f"GET {one}" for one in reads), *(f"POST {one}" for one in changes)):
        assert await status_of(browser, route) == 403, route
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


async def test_a_site_is_renewed_and_drained_and_its_log_followed(sites, browser) -> None:
    hub, shop = sites
    before = shop.get("/1/status")["certificate"]["expires_at"]
    assert "Renewed by hub" in await act(browser, "#/sites/shop", "Renew")
    assert shop.get("/1/status")["certificate"]["expires_at"] > before
    hub.wait_for_log("'omar' (admin) asks the web UI for POST '/1/sites/shop/renew'")
    for following in ("Undrain", "Drain"):
        await browser.click(".drain")
        await browser.click("dialog .primary")
        await browser.until(f"document.querySelector('.drain').innerText === '{following}'")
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
    await deploy(browser, MAGIKA, "types")
    await browser.until("document.querySelector('.deploying .good')?.innerText === 'deployed'")
    assert sites[1].model("types", "1")["state"] == "ready"


async def test_another_site_and_that_of_the_page_restart(sites, browser) -> None:
    assert "no other site serves types:1" in await act(browser, "#/sites/shop", "Restart", "failed")
    for site in reversed(sites):
        before = site.admin.post("/1/sites/-/report")["boot_epoch"]
        await act(browser, f"#/sites/{site.name}", "Restart", force=True)
        assert site.admin.post("/1/sites/-/report")["boot_epoch"] != before
    hub = sites[0]
    wait_for(lambda: "shop" in hub.alive(), 120, "the shop has found the hub", sites)


async def test_a_site_is_renamed_and_a_move_abroad_warns_of_its_consent(sites, browser) -> None:
    hub, shop = sites
    await act(browser, "#/sites/shop", "Rename", "failed", name="hub")
    await act(browser, "#/sites/shop", "Rename", name="store")
    assert shop.get("/1/status")["name"] == "store"
    await browser.until("document.querySelector('.site-details h2').innerText === 'store'")
    assert "consent" in await act(browser, "#/sites/store", "Move", "warned", jurisdiction="FR", force=True)
    assert hub.get("/1/moves")["moves"] == []


async def test_going_back_from_paused_settings_restores_the_values_before_them(sites, browser) -> None:
    hub, _ = sites

    def apply(text: str) -> None:
        (file := hub.folder / "fleet.toml").write_text(text)
        hub.cli("apply", str(file))

    apply('[settings.logs.log]\nlevel = "debug"')
    await browser.click("nav [href='#/settings']")
    await shows(browser, "not in effect at 2 sites")
    await check_view(browser, "all-settings")
    await browser.click("td [title=logs]")
    await shows(browser, "delegate")
    for share in (2, 4):
        apply(f'[settings.shops]\nserving.shares = ["till={share}"]\nrollout.observe_s = 3000')
    await act(browser, "#/settings/shops", "Pause")
    assert hub.get("/1/settings/rollouts", name="shops")["documents"][0]["is_paused"]
    await shows(browser, "Wave 2:")
    await check_both_widths(browser, "settings")
    await act(browser, "#/settings/shops", "Go back")
    await shows(browser, 'serving.shares = ["till=2"]')


async def test_people_are_added_and_removed(sites, browser) -> None:
    hub, _ = sites
    key = keystore.make_admin(hub.folder / "ines").public_key().public_bytes_raw().hex()
    assert "<b>" in await act(browser, PEOPLE, "Add a submitter", "failed", name="<b>", key=key)
    for role in ("submitter", "reviewer"):
        await act(browser, PEOPLE, f"Add a {role}", name="ines", key=key)
        await act(browser, PEOPLE, f"Remove {role} ines")
        assert [(one["name"], one["is_active"]) for one in hub.json(role, "list")[f"{role}s"]] == [("ines", False)]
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
    await act(browser, PEOPLE, "Revoke till of the fleet")
    wait_for(lambda: [one["state"] for one in shop.get("/1/applications/tokens")["tokens"]] == ["revoked"], 120)
    local, page = signed_in(hub)  # after `atoll ui`, the site's own key signs
    with local.open(f"{page}/commands", b'{"command": "enrol key revoke", "names": ["shops"]}', timeout=120) as lines:
        assert b'{"code": 0}' in lines.read()
    assert hub.get("/1/enrolment")["keys"][0]["state"] == "revoked"


@pytest.mark.prove
async def test_the_site_of_the_page_is_renamed_and_moved(sites, browser) -> None:
    await act(browser, "#/sites/hub", "Rename", name="centre")
    await browser.until("whereabouts.innerText.endsWith('at centre')")
    await act(browser, "#/sites/centre", "Move", region="south", tier="regional")
    assert sites[0].get("/1/status")["region"] == "south"
    wait_for(lambda: "store" in sites[0].alive(), 120, "the shop has found the hub", sites)


async def test_a_site_is_removed_on_a_phone_only_after_its_name_and_the_warnings(sites, browser) -> None:
    hub, _ = sites
    (shop,) = (one["id"] for one in hub.get("/1/trust")["sites"] if not one["self"])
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
    (command,) = (one for one in hub.children() if "agent.cli.command_for_page" in one.cmdline())
    await finish(browser, "warned")
    wait_for(lambda: not command.is_running(), what="cancelling ends the command")
    assert hub.get("/1/trust")["revoked"] == []
    await act(browser, "#/sites/store", "Remove", confirm="store", reason="--closed")
    assert [(one["name"], one["reason"]) for one in hub.get("/1/trust")["revoked"]] == [("store", "--closed")]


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
        assert {one["issuer"] for one in hub.get("/1/trust")["sites"]} == {spare.get("/1/trust")["own_issuer"]}
        await act(browser, PEOPLE, f"Reinstate {name}")
        assert "atoll site retire" in await act(browser, "#/sites/spare", "Remove", "failed", confirm="spare")
        assert "It keeps issuer key" in await act(browser, "#/sites/spare", "Remove", confirm="spare", at_once=True)
