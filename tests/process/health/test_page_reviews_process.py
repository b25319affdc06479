"""Reviewers, viewers and deployments in a real browser, with real sites. The tests build on each other."""

import asyncio
import json
import os
import runpy
import shutil
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio
from chromium import Chromium
from daemon_cluster import ROOT, Daemon, admit, found, running, scratch, start_together, submit_job, wait_for
from serving_site import MAGIKA

from agent.drivers.system import keystore

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

FIRST = '''"""Greets customers."""

WORDS = {"de": "Grüß Gott", "en": "Hello"}
LENGTH_MAX = 80


def answer(text: str) -> str:
    name = text[:LENGTH_MAX]
    return f"{WORDS['en']}, {name}"
'''
SECOND = FIRST.replace(
    "    return", '    if name == "a\u200bb":  # \u202e<img src=x>\r        name = "<b>"\n    return'
)
AXE = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))
TEXT = "document.querySelector('main').innerText"


@pytest.fixture(scope="module")
def sites() -> Iterator[tuple[Daemon, Daemon]]:
    """paris needs the signatures of alice and bob; dana may look at berlin's page."""
    with scratch() as folder:
        keys = {
            name: keystore.make_admin(folder / name).public_key().public_bytes_raw().hex()
            for name in ("alice", "bob", "dana")
        }
        berlin = found(folder, "berlin")
        berlin.configure(f'[page]\nhost = "{berlin.host}"\nviewers = ["dana={keys["dana"]}"]')
        review = f'reviewers = ["alice={keys["alice"]}", "bob={keys["bob"]}"]\nneeded = 2'
        paris = admit(berlin, "paris", "FR", f"[review]\n{review}")
        with running(berlin, paris):
            start_together(berlin, paris)
            for name in ("alice", "bob"):
                berlin.cli("reviewer", "add", name, keys[name])
            mistaken = berlin.cli("reviewer", "add", "dana", keys["bob"], ok=False)
            assert "this is the key of bob" in mistaken.stderr
            yield berlin, paris


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Chromium]:
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"))
        await browser.show(1280, 900)
        yield browser
        await browser.close()


async def open_page(browser: Chromium, site: Daemon, view: str, *options: str, key: str = "") -> None:
    """Sign in with the link of `atoll ui`, or with a person's key."""
    url = site.json("ui", *options)["url"]
    await browser.go("about:blank")
    await browser.call("Network.clearBrowserCookies")
    await browser.go(url.partition("#")[0] if key else url)
    if key:
        await browser.choose_file("#key", site.folder.parent / key)
    await browser.until("!!document.querySelector('nav a')")
    await browser.run(f"location.hash = '#/{view}'")


async def shows(browser: Chromium, text: str) -> None:
    await browser.until(f"{TEXT}.includes({json.dumps(text)})")


async def check_view(browser: Chromium, name: str) -> None:
    """No script has failed and axe-core finds no barrier; ATOLL_PICTURES names a folder for a screenshot."""
    if folder := os.environ.get("ATOLL_PICTURES"):
        await browser.picture(Path(folder, f"{name}.png"))
    AXE["main"]()
    if not await browser.run("'axe' in window"):
        await browser.run(f"{AXE['OUT'].read_text()}; 0")
    listed = "({violations}) => violations.map(one => `${one.id}: ${one.nodes[0].html}`)"
    assert await browser.run(f"axe.run({{resultTypes: ['violations']}}).then({listed})") == []
    assert [error for error in browser.errors if not error.startswith("Failed to load")] == []


async def status_of(browser: Chromium, route: str) -> int:
    method, path = route.split()
    body = "null" if method == "GET" else "'{}'"
    return await browser.run(f"fetch('{path}', {{method: '{method}', body: {body}}}).then(one => one.status)")


def push_code(site: Daemon, source: str, name: str, *options: str) -> str:
    (site.folder / "serve.py").write_bytes(source.encode())
    pushed = ("model", "push", str(site.folder / "serve.py"), "--no-check", "--no-wait")
    return site.json(*pushed, "--name", name, *options)["digest"]


def code_at(site: Daemon, digest: str) -> dict:
    return next((row for row in site.get("/1/code")["code"] if row["digest"] == digest), {})


def wait_for_state(site: Daemon, digest: str, state: str) -> None:
    def is_reached() -> bool:
        return [model["state"] for model in code_at(site, digest).get("models", ())] == [state]

    wait_for(is_reached, 60, f"the model is {state}", [site])


def sign(site: Daemon, word: str, digest: str, name: str, *, ok: bool = True) -> str:
    key = str(site.folder.parent / name)
    done = site.cli("code", word, digest[:8], "--fleet", "--key", key, ok=ok)
    return done.stdout + done.stderr


async def test_two_signatures_approve_code_and_the_audit_log_names_them(sites) -> None:
    berlin, paris = sites
    digest = push_code(berlin, FIRST, "greeter", "--sites", "paris")
    wait_for_state(paris, digest, "refused")
    assert "2 of this site's reviewers must" in code_at(paris, digest)["models"][0]["reason"]
    assert "neither a reviewer nor an admin" in sign(berlin, "approve", digest, "dana", ok=False)
    assert "the key of a reviewer or an admin" in sign(berlin, "approve", digest, "eve", ok=False)
    assert "knows no signature of this key" in sign(berlin, "revoke", digest, "bob", ok=False)
    for name in ("alice", "bob"):
        sign(berlin, "approve", digest, name)
    wait_for_state(paris, digest, "ready")
    wait_for(lambda: " bob " in paris.cli("audit", "report").stdout, 30, "it is logged", sites)
    paris.cli("code", "revoke", digest[:8])
    paris.stop()
    paris.start().wait_ready()
    wait_for_state(paris, digest, "refused")
    assert code_at(paris, digest)["approved_by"] == ["alice", "bob"]
    report = paris.json("audit", "report")
    assert [(review["digest"], review["reviewer"], review["approved"]) for review in report["reviews"]] == [
        (digest, name, is_approved) for is_approved in (True, False) for name in ("alice", "bob")
    ]
    assert "other" not in {row["kind"] for row in report["rows"]}
    wait_for(lambda: "paris" in berlin.alive(), 60, "paris is back", sites)


async def test_a_reviewer_reads_the_changes_and_signs_in_the_page(sites, browser) -> None:
    berlin, paris = sites
    push_code(berlin, SECOND + "# nobody reads this version\n", "greeter")
    digest = push_code(berlin, SECOND, "greeter")
    wait_for_state(paris, digest, "refused")
    sign(berlin, "approve", digest, "alice")
    await open_page(browser, berlin, "code", key="bob")
    await shows(browser, "1 site")
    await check_view(browser, "code-list")
    await browser.click(f"tbody button[title='{digest[:12]}']")
    await shows(browser, "1 more signature: bob")
    await shows(browser, "of greeter:1, by alice, bob.")
    added = "[...document.querySelectorAll('.added code')].map((one) => one.textContent)"
    assert await browser.run(added) == ['    if name == "aU+200Bb":  # U+202E<img src=x>', '        name = "<b>"']
    assert await browser.run("document.querySelectorAll('.removed, main img, main b').length") == 0
    await check_view(browser, "code-changes")
    for route in ("POST /sign", "POST /1/sites/-/drain", "GET /data/deploy"):
        assert await status_of(browser, route) == 403
    for button, state in (("button.primary", "ready"), ("button:not(.primary)", "refused")):
        await browser.click(f".actions {button}:enabled")
        await browser.click("dialog .primary")
        await asyncio.to_thread(wait_for_state, paris, digest, state)
    berlin.cli("reviewer", "remove", "bob")
    assert await status_of(browser, "GET /1/reviews") == 401


async def test_the_difference_of_any_two_files_leads_from_one_to_the_other(sites, browser) -> None:
    await open_page(browser, sites[0], "code")
    assert await browser.run(
        """import("/static/code_text.js").then(({ compared }) => {
          let seed = 1;
          const next = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
          const lines = (count) => Array.from({ length: count }, () => `${next(4)}`);
          const pairs = Array.from({ length: 500 }, () => [lines(next(9)), lines(next(9))]);
          return [...pairs, [lines(5000), lines(5000)]].every(([before, after]) => {
            const without = (kind) => `${compared(before, after).filter((one) => one.kind !== kind).map((one) => one.text)}`;
            return without("added") === `${before}` && without("removed") === `${after}`;
          });
        })"""  # noqa: E501 - embedded source keeps its own lines
    )


async def test_code_is_fetched_for_reading_only_within_its_residency(sites) -> None:
    berlin, paris = sites
    free = push_code(berlin, FIRST + "# free\n", "free")
    bound = push_code(berlin, FIRST + "# bound\n", "bound", "--residency", "DE")
    wait_for(lambda: code_at(paris, free) and code_at(paris, bound), 30, "paris knows them", sites)
    assert not code_at(paris, free)["is_here"]
    assert "# free" in paris.cli("code", "show", free[:8]).stdout
    assert "its residency is DE" in paris.cli("code", "show", bound[:8], ok=False).stderr
    assert not code_at(paris, bound)["is_here"]


async def test_a_viewer_sees_every_view_and_can_change_nothing(sites, browser) -> None:
    berlin, _ = sites
    digest = berlin.get("/1/code")["code"][0]["digest"]
    await open_page(browser, berlin, "sites", "--read-only")
    assert await status_of(browser, "POST /sign") == 403, "although this site has an admin key"
    await open_page(browser, berlin, "upgrades", key="dana")
    browser.errors.clear()
    job = submit_job(berlin)
    for view, text in (
        ("sites/paris", "Models"),
        ("models", "greeter"),
        ("models/greeter", "Served at"),
        ("flows", "What left"),
        (f"code/{digest}", "Signed by"),
        ("history", "Requests, per second"),
        ("training", job),
        (f"training/{job}", "takes no part"),
    ):
        await browser.run(f"location.hash = '#/{view}'")
        await shows(browser, text)
        shown = await browser.run(TEXT)
        assert not [label for label in ("Settings", "Deploy", "Try it", "Whole log", "Withdraw") if label in shown]
    assert browser.errors == [], "no view has asked for what it may not have"
    await check_view(browser, "viewer")
    for route in (
        "POST /sign",
        "POST /sign/submit",
        "POST /1/sites/-/drain",
        "POST /1/questions/log",
        "POST /ask/paris/drain",
        "POST /data/model/ask",
        "POST /data/deploy",
        "POST /1/reviews",
        f"GET /1/code/{digest}",
        "GET /data/flows/export",
    ):
        assert await status_of(browser, route) == 403, route


async def deploy(browser: Chromium, file: Path, name: str) -> None:
    await browser.run("document.querySelector('#deploy-files').value = ''")
    await browser.choose_file("#deploy-files", file)
    await browser.run(f"document.querySelector('#deploy-name').value = '{name}'")
    await browser.click(".deploy [type=submit]:enabled")


async def test_an_admin_deploys_a_model_with_a_key_in_the_browser(sites, browser) -> None:
    berlin, paris = sites
    await open_page(browser, berlin, "models", key="berlin/state/identity/admin.key")
    await browser.click(".actions a.button")
    await browser.click("[aria-label='Serve it at'] :nth-child(3)")
    await browser.click(".site-picker [value=paris]")
    await deploy(browser, berlin.folder / "serve.py", "code")
    await shows(browser, "the web UI does not deploy Python code")
    await deploy(browser, MAGIKA, "types")
    await shows(browser, "ready after")
    await browser.until("document.querySelector('.deploying .good')?.innerText === 'deployed'")
    await check_view(browser, "deploy")
    assert paris.model("types", "1")["state"] == "ready"
    assert "types" not in {model["name"] for model in berlin.get("/1/status")["models"]}
    assert not (berlin.state_dir / "deploy").exists()
    for box in ("paris", "berlin"):
        await browser.click(f".site-picker [value={box}]")
    (folder := berlin.folder / "model").mkdir()
    shutil.copy(MAGIKA, folder)
    (folder / "notes").mkdir()
    (folder / "notes/empty.txt").touch()
    await browser.click("[aria-label=Source] :nth-child(2)")
    await browser.choose_file("#deploy-folder", folder)
    await browser.until("document.querySelector('#deploy-folder').files.length === 2")
    await browser.click(".deploy [type=submit]:enabled")
    await shows(browser, "paris would lose types")
    await shows(browser, "or tick")


async def deploy_chosen(browser: Chromium, name: str) -> str:
    """Submit the form with another name, and return the failure that it shows."""
    await browser.run(f"document.querySelector('#deploy-name').value = '{name}'")
    await browser.click(".deploy [type=submit]:enabled")
    await browser.until(f"document.querySelector('.deploying h3').textContent === '{name}'")
    await browser.until("!!document.querySelector('.deploying :is(.good, .bad)')")
    return await browser.run("document.querySelector('.deploying .problem').textContent")


async def test_an_uploaded_directory_keeps_its_name(sites, browser) -> None:
    assert await deploy_chosen(browser, "from-folder") == ""
    assert {model["name"]: model["source"] for model in sites[0].get("/1/models")["models"]}["from-folder"] == "model"


async def test_an_adapter_without_a_base_is_told_the_field_of_the_form(sites, browser) -> None:
    (folder := sites[0].folder / "adapter").mkdir()
    for name in ("adapter_config.json", "adapter_model.safetensors", "README.md"):
        (folder / name).write_text("{}")
    await browser.choose_file("#deploy-folder", folder)
    await browser.until("document.querySelector('#deploy-folder').files.length === 3")
    assert "the field “Base”" in await deploy_chosen(browser, "baseless")


async def test_a_version_that_waits_for_gpus_is_shown_as_loading(browser) -> None:
    states = """import("/static/model_actions.js").then((module) =>
      [{ loading: 1 }, { fetching: 1 }, {}].map((states) => module.versionState({ states }).textContent))"""
    assert await browser.run(states) == ["loading", "fetching", "not served"]


async def test_one_deployment_runs_at_a_time_and_takes_only_its_files(browser) -> None:
    answers = await browser.run(
        """(async () => {
          const ask = (method, path, body) => fetch(`/data/deploy${path}`, { method, body }).then((one) => one.json());
          const begin = (size) => ask("POST", "", JSON.stringify({ name: "m", files: { "m.onnx": size } }));
          let full;
          do full = await begin(2 ** 50);
          while (full.error.what === "this site is deploying types"); // it still removes its files
          const { id } = await begin(3);
          const failures = [full, await begin(3)];
          for (const [path, body] of [["other", "abc"], ["m.onnx", "abcd"], ["m.onnx", "ab"]]) failures.push(await ask("PUT", `/file?id=${id}&path=${path}`, body));
          await ask("POST", "/cancel", JSON.stringify({ id }));
          return [...failures.map((one) => one.error.what), (await ask("GET", "")).deployment.failure.what];
        })()"""  # noqa: E501 - embedded source keeps its own lines
    )
    assert answers == [
        "this site's disk is too full for the model",
        "this site is deploying m",
        "the site does not expect 'other' now",
        *["m.onnx has changed its size since it was chosen"] * 2,
        "the deployment was cancelled",
    ]
