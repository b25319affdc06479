"""The web UI's view of applications in Chromium, at a site of ``atoll serve`` and in a cluster.

The tests build on each other.
"""

import asyncio
import json
import shlex

import aiohttp
import pytest
import pytest_asyncio
from chromium import Chromium
from copied_requests import copy_request, run_copied
from daemon_cluster import admit, found, running, scratch, start_together, wait_for
from local_sites import DOUBLE, new_user
from page_actions import DIALOG, act, begin, finish, shown_commands, tab_to
from page_checks import shows, texts
from test_page_reviews_process import check_view, status_of

from agent.features.web_ui.daemon.page.shared_answers import FRESH_S

pytestmark = [pytest.mark.process, pytest.mark.timeout(600), pytest.mark.asyncio(loop_scope="module")]

SHOP = "#/applications/shop"
PHONE = 375


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(tmp_path_factory):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"))
        await browser.show(1280, 900)
        yield browser
        await browser.close()


@pytest.fixture(scope="module")
def served():
    with new_user() as user:
        yield user.serve(DOUBLE)


async def check_both_widths(browser, name) -> None:
    await check_view(browser, name)
    await browser.show(PHONE, 900, is_dark=True)
    await browser.until(f"document.documentElement.scrollWidth <= {PHONE}")
    assert await browser.run(f"!{DIALOG} || {DIALOG}.scrollWidth <= {DIALOG}.clientWidth")
    await check_view(browser, f"{name}-phone")
    await browser.show(1280, 900)


async def wait_for_status(curl, folder, status) -> None:
    """Sites hear of a change within moments."""
    for _ in range(100):
        if (printed := await run_copied(f"sleep 0.1; {curl}", "curl", folder)).endswith(f"status {status}"):
            return
    raise AssertionError(printed)


async def test_a_new_user_creates_an_application_with_a_quota_with_the_keyboard(browser, served, tmp_path) -> None:
    await browser.go(json.loads(served.user.atoll("ui", "--json").stdout)["url"])
    await tab_to(browser, "nav a[href='#/applications']")
    await browser.press("Enter")
    await shows(browser, "No applications yet")
    await check_both_widths(browser, "applications-none")

    await tab_to(browser, "[data-action='Create an application']")
    await browser.press("Enter", "shop", "Tab", "doub*", "Tab", "3")
    assert await shown_commands(browser) == [
        "atoll app create shop --models 'doub*' --requests-per-day 3",
        "atoll app token create shop --fleet --expires 90d",
    ]
    await check_both_widths(browser, "applications-create")
    await browser.press("Enter")
    await browser.until(f"{DIALOG}.querySelector('.request-code')?.innerText")
    await check_both_widths(browser, "applications-token")
    await browser.run("navigator.clipboard.writeText = async (text) => (window.copied = text); 0")
    await tab_to(browser, "[aria-label='Copy the token']")
    await browser.press("Enter")
    token = await browser.until("window.copied")
    await tab_to(browser, "[aria-label='Copy the request']")
    await browser.press("Enter")
    curl = await browser.until("window.copied.includes('curl') && window.copied")
    python = await copy_request(browser, "Python")
    await browser.press("Escape")
    await browser.until(f"!{DIALOG}")
    assert token not in await browser.run("document.body.innerHTML")
    assert await browser.run("document.activeElement.matches('.item')"), "the button that opened it is gone"
    await shows(browser, "0 of 3")

    assert await run_copied(python, "Python", tmp_path, ATOLL_TOKEN=token) == "[[2.0,4.0]]\n"
    statuses = [(await run_copied(curl, "curl", tmp_path))[-3:] for _ in range(3)]
    assert statuses == ["200", "200", "429"]
    assert "requires a token" in served.user.shell(f"{served.told['request']} --silent --noproxy '*'")
    assert "not limited" not in await browser.run("document.body.innerText")
    await shows(browser, "3 of 3, used up")
    await browser.until("!document.querySelector('.tiles').textContent.includes('requests0')")  # without Refresh
    await shows(browser, "As of ")
    await tab_to(browser, "[data-action=Refresh]")
    await asyncio.sleep(FRESH_S)  # until then, the site repeats its last answer
    await browser.press("Enter")
    await browser.until("document.querySelector('.tiles')?.textContent.includes('requests3Over a limit1')")
    await check_both_widths(browser, "applications-one")
    await browser.run("location.hash = '#/limits'")  # a bookmark of release 0.5
    await browser.until("document.querySelector('td .meter')?.innerText.includes('3 of 3')")
    await check_both_widths(browser, "applications-all")
    await browser.click(".brand")
    await shows(browser, "has used up its quota of 3 requests per day")
    assert await texts(browser, ".problems a, [data-figure=errors] .figure") == ["Application shop", "0 %"]
    await check_both_widths(browser, "applications-attention")


async def test_a_new_link_signs_in_the_open_tab(browser, served) -> None:
    await browser.run(f"location.hash = '{SHOP}'; window.isSamePage = true")
    await browser.run("fetch('session', {method: 'DELETE'}).then(() => 0)")
    await shows(browser, "Your session has ended")
    await browser.run("location.hash = '#link=00'")
    await browser.until("document.querySelector('dialog .problem').innerText")
    await browser.go(json.loads(served.user.atoll("ui", "--json").stdout)["url"])
    await browser.until("!document.querySelector('dialog')")
    assert await browser.run("[location.hash, window.isSamePage]") == [SHOP, True]
    assert await texts(browser, "#connection") == [""]

    await browser.click("#sign-out")
    await shows(browser, "Sign in to Atoll")
    await browser.go(json.loads(served.user.atoll("ui", "--json").stdout)["url"] + "/applications/shop")
    await shows(browser, "3 of 3, used up")
    browser.errors.clear()  # of the requests that were refused meanwhile


async def test_its_limits_are_changed_and_its_tokens_are_revoked(browser, served, tmp_path) -> None:
    curl = await browser.run("window.copied")
    told = await act(browser, "#/applications", "Create an application", "failed", name="shop")
    assert "exists already" in told
    await begin(browser, SHOP, "Change limits", requests_per_day="0")
    await browser.until("document.activeElement.matches('[name=requests_per_day][aria-invalid]')")
    await check_both_widths(browser, "applications-mistake")
    assert (await texts(browser, "dialog .problem"))[0].startswith("“Requests per day”: '0' is neither a whole number")
    await finish(browser, "failed")
    await act(browser, SHOP, "Change limits", requests_per_day="", requests_per_month="1000")
    (row,) = json.loads(served.user.atoll("app", "list", "--json").stdout)["applications"]
    assert row["entry"] == {"models": ["doub*"], "requests_per_month": 1000}
    await wait_for_status(curl, tmp_path, 200)
    await act(browser, SHOP, "Suspend")
    await wait_for_status(curl, tmp_path, 401)
    await act(browser, SHOP, "Resume")
    await wait_for_status(curl, tmp_path, 200)

    (first,) = await texts(browser, ".tokens td code")
    await begin(browser, SHOP, "Issue a token")
    second = await browser.until(f"{DIALOG}.querySelector('.request-code')?.innerText")
    await finish(browser)
    await act(browser, SHOP, f"Revoke the token {first}")
    await shows(browser, "revoked")
    assert await browser.run("document.activeElement.ariaLabel") == "Tokens of shop"
    await wait_for_status(curl, tmp_path, 401)
    await wait_for_status(second, tmp_path, 200)
    await act(browser, SHOP, "Remove", name="shop")
    await wait_for_status(second, tmp_path, 401)
    await shows(browser, "All sites refuse its requests.")


async def test_in_a_cluster_the_key_may_be_elsewhere_and_a_viewer_only_reads(browser) -> None:
    with scratch() as folder:
        hub = found(folder, "hub")
        branch = admit(hub, "branch")
        branch.configure(listen='http_tokens = "always"')
        with running(hub, branch):
            start_together(hub, branch)
            await browser.go(branch.json("ui")["url"] + "/applications")
            await shows(browser, "Changes need your admin key file")
            await shows(browser, "No applications yet")
            assert "not limited" not in await browser.run("document.body.innerText")

            await begin(browser, "#/applications", "Create an application", name="bank", requests_per_minute="7")
            commands = await shown_commands(browser)
            await browser.click("dialog:has(#signing-key) button")
            assert "your signature is missing" in await finish(browser, "failed")
            for command in commands:
                hub.cli(*shlex.split(command)[1:])
            await shows(browser, "0 of 7")

            await begin(browser, "#/applications", "Create an application", name="shop", tokens_per_day="5000")
            await browser.choose_file("#signing-key", hub.identity_dir / "admin.key")
            assert "atoll_" in await finish(browser)
            wait_for(lambda: [row["tokens"] for row in hub.json("app", "list")["applications"]] == [1, 1])

            hub.cli("apply", "-", text="[application.bank]\nshare = 5\nanswer_ms = 200\nrequests_per_minute = 7")
            hub.cli("app", "set", "bank", "--residency", "DE", "--requests-per-minute", "none")
            entry = hub.json("app", "list")["applications"][0]["entry"]
            assert entry == {"residency": ["DE"], "share": 5, "answer_ms": 200}, "keys of files stay"
            assert "names no time zone" in hub.cli("app", "set", "bank", "--time-zone", "Mars", ok=False).stderr
            assert "there is no application" in hub.cli("app", "set", "bnak", ok=False).stderr

            await browser.go("about:blank")
            await browser.go(hub.json("ui", "--read-only")["url"] + "/applications/shop")
            await shows(browser, "0 of 5,000")
            await shows(browser, "You may only read.")
            visible = "[...document.querySelectorAll('main [data-action]')].filter((one) => one.offsetParent)"
            assert await browser.run(f"{visible}.map((one) => one.innerText)") == ["Refresh"]
            await check_view(browser, "applications-viewer")
            for route in ("POST commands", "GET 1/applications/tokens", "GET data/model/examples?name=m"):
                assert await status_of(browser, route) == 403
