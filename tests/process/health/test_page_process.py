"""The page in a real browser, with two hundred simulated sites.

Each test has its own sites, server and document, and nothing changes unless the test changes it. No test measures time:
``benchmarks/bench_page.py`` does.
"""

import asyncio
import json
import os
import runpy
import ssl
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio
from certificates import certificate
from chromium import AIM, FRAMES, POLL_S, WAIT_S, Chromium
from large_fleet import LargeFleet
from page_actions import act, finish
from PIL import Image
from simulated_page import SimulatedPage
from simulated_sites import PLACES
from simulated_views import MARKUP

from agent.cli.shared.browser_link import write_redirect
from agent.drivers.network import tls_handshake_limits
from agent.drivers.system import keystore
from agent.features.web_ui.daemon.page.access import PageAuthentication
from agent.wire.catalog_documents import Job, Rollout

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]

ROOT = Path(__file__).parents[3]
KEEP_MESSAGES = """
  window.told = [];
  addEventListener("DOMContentLoaded", () => {
    const messages = document.getElementById("messages");
    const keep = (changes) => told.push(...changes.flatMap((one) => [...one.addedNodes]).map((one) => one.textContent));
    if (messages) new MutationObserver(keep).observe(messages, { childList: true });
  });
"""
"""A message vanishes after some seconds, perhaps before a test on a busy machine has looked."""
ALL_MARKS = "document.querySelectorAll('.mark[transform]').length === 200"
with_few_sites = pytest.mark.parametrize("site_count", [12])
"""For tests that do not depend on the size of the fleet."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def pages() -> AsyncIterator[list[SimulatedPage]]:
    """Those of all tests so far."""
    pages: list[SimulatedPage] = []
    yield pages
    for page in pages:
        await page.close()


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(
    tmp_path_factory: pytest.TempPathFactory,
    pages: list[SimulatedPage],  # noqa: ARG001 - they end after the browser
) -> AsyncIterator[Chromium]:
    async with aiohttp.ClientSession() as http:
        folder = tmp_path_factory.mktemp("profile")
        browser = await Chromium.start(http, folder, "--ignore-certificate-errors")
        await browser.call("Page.addScriptToEvaluateOnNewDocument", source=KEEP_MESSAGES)
        yield browser
        await browser.close()


@pytest.fixture
def site_count() -> int:
    return 200


@pytest_asyncio.fixture(loop_scope="module")
async def page(
    browser: Chromium, pages: list[SimulatedPage], tmp_path: Path, site_count: int
) -> AsyncIterator[SimulatedPage]:
    """The page's server, to which the browser is signed in. The page must write no error to its console."""
    pages.append(page := await SimulatedPage.start(browser, tmp_path, site_count))
    await browser.show(1280, 800)
    browser.errors.clear()
    yield page
    await page.rest()
    failed = [error for error in browser.errors if error.startswith("Failed to load")]
    assert browser.errors == failed
    assert page.may_fail or not [error for error in failed if page.url in error]


async def test_sites_open_by_mouse_and_keyboard(browser: Chromium, page: SimulatedPage) -> None:
    await browser.call("Network.clearBrowserCookies")
    link = page.access.make_link(asyncio.get_running_loop().time())
    write_redirect(f"{page.url}#link={link}", page.folder / "link.html")
    await browser.go((page.folder / "link.html").as_uri())
    await browser.until("!!document.querySelector('.overview')")
    assert await browser.run("location.hash") == ""
    await browser.click(".small-map")
    await browser.until(f"!!document.querySelector('.view.sites') && {ALL_MARKS}")
    await browser.click("[aria-label^='shop-berlin-1:'] path")
    await browser.until("document.querySelector('.site-details h2')?.innerText === 'shop-berlin-1'")
    await browser.until("document.querySelector('.facts').innerText.includes('jetson-orin')")
    assert await browser.run("document.activeElement.innerText") == "shop-berlin-1"
    await browser.click(".site-details [aria-label=Close]")
    await browser.until("document.querySelector('.site-details').hidden")

    await browser.run("document.querySelector('.marks').focus()")
    first = await browser.run("document.querySelector('.mark.active').ariaLabel")
    await browser.press("ArrowRight")
    second = await browser.run("document.querySelector('.mark.active').ariaLabel")
    assert first != second
    await browser.press("Enter")
    name = second.partition(":")[0]
    await browser.until(f"document.querySelector('.site-details h2')?.innerText === '{name}'")

    await browser.click("input[type=search]")
    await browser.press("Munich")
    await browser.until("document.querySelectorAll('.mark').length === 16")


async def test_a_problem_that_all_sites_report_is_shown_once(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("sites")
    await browser.until(ALL_MARKS)
    assert not await browser.run("document.querySelector('.fleet-problems').checkVisibility()")
    for report in page._reports.known.values():
        report.body = {**(report.body or {}), "fleet_problems": ["the rollout of m:2 was taken back"]}
    page.tell("/data/sites")
    await browser.until("document.body.innerText.split('m:2 was taken back').length === 2")


@with_few_sites
async def test_a_hidden_tab_gives_its_connection_back(page: SimulatedPage) -> None:
    """A browser opens only six to a site, and people open more tabs."""
    await page.open("training")
    for is_hidden in (False, True, False):
        await page.hide(is_hidden=is_hidden)
        async with asyncio.timeout(WAIT_S):
            while bool(page.server._answers._streams) == is_hidden:
                page.tell("/")  # the server notices at its next event that a browser is gone
                await asyncio.sleep(POLL_S)


async def test_tables_name_firmware_that_differs_and_keep_what_somebody_points_at_in_place(
    browser: Chromium, page: SimulatedPage
) -> None:
    await page.open("sites", picture="firmware")
    await browser.until(
        "document.querySelector('.scrolling').textContent.includes('such machines have 5.15.148-tegra')"
    )
    await browser.click("[aria-label=View] :nth-child(3)")
    await browser.click("[aria-label=Sites] th:nth-child(2) button")  # by state; the pointer stays
    first = "document.querySelector('tbody tr')"
    name = await browser.run(f"{first}.querySelector('button').innerText")
    next(row for row in page.sites.rows if row["name"] == name)["status"] = "dead"
    page.tell("/data/sites")
    await browser.until(f"{first}.innerText.includes('unreachable')")
    assert await browser.run(f"{first}.querySelector('button').innerText") == name
    await browser.mouse("mouseMoved", 5, 5)
    await browser.until(f"{first}.querySelector('button').innerText !== '{name}'")


async def test_two_hundred_sites_change_and_zoom_without_being_made_anew(
    browser: Chromium, page: SimulatedPage
) -> None:
    """That would stutter. A site of no known country lies beside the map."""
    await page.open("sites")
    await browser.until(ALL_MARKS)
    await browser.run(
        """window.changes = [];
        new MutationObserver((found) => changes.push(...found)).observe(
          document.querySelector(".marks"), { childList: true, attributes: true, subtree: true });"""
    )
    page.sites.change_loads()
    page.sites.rows[0]["status"] = "draining"
    page.tell("/data/sites")
    await browser.until("document.querySelector('.mark.here').matches('.off')")
    await browser.run(FRAMES)
    assert await browser.run("changes.splice(0).every((one) => one.target.closest('.here'))")
    await browser.run(
        """for (let count = 0; count < 10; count += 1) {
          document.querySelector(".plane").dispatchEvent(new WheelEvent("wheel", { deltaY: -40, cancelable: true }));
        }"""
    )
    await browser.run(FRAMES)
    assert await browser.run("changes.map((one) => one.attributeName)") == ["transform"] * 200

    row = page.sites.rows[-1]
    row |= {"region": "workshop", "jurisdiction": "LAB"}
    page.tell("/data/sites")
    await browser.until(f"document.querySelector('.elsewhere').innerText.includes('{row['name']}')")
    assert await browser.run("document.querySelectorAll('.mark').length") == 199


async def test_a_large_fleet_is_shown_by_region_and_any_site_can_be_found(
    browser: Chromium, page: SimulatedPage
) -> None:
    fleet, rows = LargeFleet(1001), "document.querySelectorAll('.site-picture tbody tr').length"

    async def find(text: str) -> None:
        await browser.run(
            f"{{ const field = document.querySelector('input[type=search]'); field.value = '{text}';"
            " field.dispatchEvent(new Event('input')); }"
        )

    await page.show_fleet(fleet)
    await page.open("sites", "map")
    await browser.until("document.querySelectorAll('.mark[transform]').length === 16")
    await browser.click("#mark-region-paris")
    await browser.until("document.querySelectorAll('.mark[transform]').length === 67")
    await browser.go("about:blank")
    await page.open("sites", "table")
    await browser.until(f"{rows} === 200")
    await browser.click(".filters button:last-child")
    await browser.until(f"{rows} === 10")
    await find("warsaw-999")
    await browser.until(f"{rows} === 1")
    await browser.click(".site-picture tbody button")
    await browser.until("document.querySelector('.site-details .state')?.innerText === 'draining'")

    await browser.run("location.hash = '#/upgrades'")
    await browser.until("document.querySelectorAll('tbody tr').length === 200")
    await browser.until("document.body.innerText.includes('Late, and no longer waited for: ')")
    await find("warsaw-999")
    await browser.until("document.querySelectorAll('tbody tr').length === 1")
    await browser.run("location.hash = '#/models'")
    await browser.until("document.body.innerText.includes('One mark per region')")
    await browser.run("location.hash = '#/models/model-3'")
    await browser.until("document.querySelectorAll('.long tbody tr').length === 200")
    await find("warsaw-999")
    await browser.until("document.querySelectorAll('.long tbody tr').length === 1")


@with_few_sites
async def test_each_gpu_is_shown_with_its_memory_and_models(browser: Chromium, page: SimulatedPage) -> None:
    memory = {"total_bytes": 24 << 30, "free_bytes": 4 << 30}
    page.views.gpus = ({"gpu": "3", "trains": True, "models": [{"model": "ocr:7", "bytes": 1 << 30}], **memory},)
    await page.open("models")
    text = await browser.until("document.querySelector('[aria-label$=GPU] tbody tr')?.innerText")
    assert all(part in text for part in ("3, trains", "20", "of 24", "ocr:7 (1")), text


@with_few_sites
async def test_news_take_away_no_click_focus_or_selection(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("models")
    await browser.until("!!document.querySelector('.models-table tbody tr')")
    await browser.click("[aria-label=Show] :nth-child(4)")
    x, y = await browser.until(f"{AIM}('.rollout button')")
    await browser.mouse("mousePressed", x, y)
    summary = "document.querySelector('.view [role=status]').innerText"
    before = await browser.run(summary)
    page.views.minute += 1
    page.tell("/data/models/requests")
    await browser.until(f"{summary} !== '{before}'")
    assert await browser.run("document.activeElement.matches('.rollout button')")
    await browser.mouse("mouseReleased", x, y)
    await browser.run("aim.listening.abort()")
    await browser.until("document.querySelector('.item').innerText === 'model-1'")

    await browser.until("!!document.querySelector('.plot path.series')")
    await browser.click(".plot summary")
    await browser.click(".plot th button")
    figures = "document.querySelector('.plot tbody').textContent"
    before = await browser.run(figures)
    page.views.minute += 1
    page.tell("/data/model?name=model-1")
    await browser.until(f"{figures} !== '{before}'")
    assert await browser.run("document.activeElement.parentNode.ariaSort") == "descending"

    await browser.run("localStorage.sites = 'latency'; location.hash = '#/sites/shop-berlin-1'")
    await browser.until("document.querySelector('.facts').innerText.includes('jetson-orin')")
    await browser.run("getSelection().selectAllChildren(document.querySelector('.facts dd'))")
    page.sites.rows[0]["load"] = 0.99
    page.tell("/data/sites/shop-berlin-1")
    await browser.until("document.querySelector('.facts').innerText.includes('99 %')")
    assert await browser.run("getSelection().toString()") == "berlin, edge, DE"


@with_few_sites
async def test_a_late_answer_does_not_replace_a_newer_one(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("training")
    shown = await browser.run(
        """import("/static/connection.js").then(async ({ connect }) => {
          const [shown, answers, real] = [[], [], fetch];
          window.EventSource = class { addEventListener() {} close() {} };
          window.fetch = (path, more) => (path === "x" ? new Promise((give) => answers.push(give)) : real(path, more));
          const connection = connect({});
          connection.follow("/x", ({ number }) => shown.push(number));
          connection.refreshAll();
          for (const number of [1, 0]) {
            answers[number]({ ok: true, json: async () => ({ number }) });
            await new Promise((done) => setTimeout(done));
          }
          return shown;
        })"""
    )
    assert shown == [1]


async def test_a_thousand_models_can_be_found_and_their_rollouts_paused(browser: Chromium, page: SimulatedPage) -> None:
    page.views.add_models(1000)
    await page.open("models")
    await browser.until("document.querySelectorAll('.models-table tbody tr').length === 60")
    first = await browser.run("document.querySelector('.models-table tbody button').innerText")
    assert first == MARKUP, "names are text"
    await browser.click("input[type=search]")
    await browser.press("model-77")
    await browser.until("document.querySelectorAll('.models-table tbody tr').length === 11")
    await browser.run("document.querySelector('.models-table tbody button').focus()")
    await browser.press("Enter")
    await browser.until("document.querySelector('.item')?.innerText === 'model-77'")
    assert await browser.run("document.activeElement.innerText") == "model-77"
    assert (await browser.run("document.title")).startswith("model-77 · Models · ")
    await act(browser, "#/models/model-77", "Pause")
    assert page.views.commands == [["rollout", "pause", "model-77"]]


async def test_another_site_is_read_and_drained_with_the_admin_s_key(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("sites/hub-rome-3")
    await browser.click(".drain + button")
    await browser.choose_file("#signing-key", page.key)
    await browser.until("document.querySelector('dialog pre')?.innerText.includes('site hub-rome-3 is ready')")
    await browser.press("Escape")
    await browser.click(".drain")
    await browser.click("dialog .primary")
    await browser.until("document.querySelector('.site-details .state').innerText === 'draining'")
    page.sites.release = replace(page.sites.release, is_withdrawn=True)
    page.tell("/data/upgrade")
    await browser.run("location.hash = '#/sites/hub-rome-7'")
    await browser.until("document.querySelector('.site-details h2').innerText === 'hub-rome-7'")
    await browser.click(".upgrade")
    await browser.until("document.querySelector('dialog code').innerText.endsWith('--sites hub-rome-7')")


@with_few_sites
async def test_an_image_is_scaled_in_the_browser_for_the_model(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("models/model-1")
    white = page.folder / "white.png"
    Image.new("RGB", (300, 200), "white").save(white)
    await browser.choose_file(".trial input[type=file]", white)
    await browser.until(
        "document.querySelector('.preview').getContext('2d').getImageData(27, 27, 1, 1).data[0] === 255"
    )
    await browser.click(".trial [type=submit]")
    await browser.until("document.querySelector('.trial pre')?.innerText === '[1,0.25]'")
    told = await browser.run("document.querySelector('.trial [role=status]').innerText")
    assert told.startswith("Served by tower-berlin-4 in ")
    assert page.views.shapes == [[1, 1, 28, 28]]
    await browser.click(".image-input .quiet")
    await browser.click(".trial [type=submit]")
    await browser.until(
        "document.querySelector('.trial .problem')?.innerText === 'Draw something or choose an image first'"
    )
    written = await browser.run(
        """import("/static/model_answer.js").then(({ textOf, thoughtsOf }) => [
          { text: "a", reasoning_content: "1" },
          { written: 'data: {"choices":[{"delta":{"content":"b","reasoning":"2"}}]}\\n\\ndata: [DONE]' },
          { written: '{"choices":[{"message":{"content":"c"}}]}' },
        ].map((piece) => textOf(piece) + thoughtsOf(piece)))"""
    )
    assert written == ["a1", "b2", "c"], "also of a server beside the site"
    colours = await browser.run(
        """import("/static/image_tensor.js").then(({ imageShape, tensorOf }) => {
          const shape = imageShape({ datatype: "FP32", shape: [1, 3, 8, 8] });
          const pixels = new Uint8Array(8 * 8 * 4);
          pixels.set([255, 51, 0, 255]);
          const { data } = tensorOf(pixels, shape, "1", "FP32");
          return [data[0], data[64], data[128], data.length];
        })"""
    )
    assert colours == pytest.approx([1, 0.2, 0, 192])


@with_few_sites
async def test_a_model_of_tables_is_tried_by_column_name(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("models/model-1")
    labels, body = await browser.run(
        """import("/static/model_trial.js").then(async ({ formFor }) => {
          const columns = [{ name: "age", type: "number" }, { name: "pipe, size", type: "class", classes: ['3"'] }];
          const formOf = (note) => formFor({ inputs: [], parameters: { "atoll.names": JSON.stringify(note) } });
          const { parts, read } = formOf({ columns });
          for (const key of ["inherited", "predict"]) {
            parts.push(...formOf({ tensors_only: "upgrade", [key]: { columns } }).parts);
          }
          parts[1].querySelector("input").value = '3"';
          return [parts.map((part) => part.querySelector("label").textContent), (await read()).body];
        })"""
    )
    assert labels == ["age", "pipe, size"] * 3
    assert body.splitlines() == ['"age","pipe, size"', '"","3"""']


@with_few_sites
async def test_the_form_changes_neither_an_answer_nor_what_was_entered(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("models/model-1")
    record = {"title": 'Avengers: "Infinity" War, NaN', "id": 2**53 + 1, "price": 19.99, "loss": -float("inf")}
    text = json.dumps(record, separators=(",", ":"))
    answers = [("application/json", text), ("application/json", f"[{text},{text}]")]
    answers += [("text/event-stream", f"data: {text}\n\n"), ("application/json", '{"outputs":[1,2]}')]
    facts, table, stream, other = await browser.run(
        f"""import("/static/model_answer.js").then(({{ showAnswer }}) => Promise.all(
          {json.dumps(answers)}.map(async ([type, body]) => {{
            const place = document.createElement("div");
            await showAnswer(place, new Response(body, {{ headers: {{ "Content-Type": type }} }}), {{}}, () => {{}});
            return [...place.querySelectorAll("dd, td, pre, p.text:not(.hint)")].map((part) => part.textContent);
          }})))"""
    )
    cells = [record["title"], "9007199254740993", "19.99", "-Infinity"]
    assert (facts, table[:4], stream, other) == ([*cells, text], cells, [f"{text}\n"], ['{"outputs":[1,2]}'])

    fields, header = await browser.run(
        """import("/static/model_trial.js").then(async ({ formFor }) => {
          const send = async (inputs, parameters, texts) => {
            const { parts, read } = formFor({ inputs, outputs: [], parameters });
            const form = document.createElement("form");
            form.append(...parts);
            form.querySelectorAll("textarea").forEach((area, index) => (area.value = texts[index]));
            const picture = new DataTransfer();
            const blob = await new Promise((done) => document.createElement("canvas").toBlob(done));
            picture.items.add(new File([blob], "a.png", { type: "image/png" }));
            const file = form.querySelector("[type=file]");
            file.files = picture.files;
            file.dispatchEvent(new Event("change"));
            for (let tries = 0; tries < 500; tries += 1) {
              const request = await read().catch(() => new Promise((done) => setTimeout(done, 20)));
              if (request) return new Response(request.body, { headers: request.headers });
            }
          };
          const bytes = (name) => ({ name, datatype: "BYTES", shape: [1] });
          const notes = { inputs: '{"poem": "text", "scan": "file"}', optional: '["hint"]' };
          const texts = await send(["poem", "scan", "hint"].map(bytes), notes, ["a\\nö", ""]);
          const fields = [...(await texts.formData())].map(([name, value]) => [name, value.type ?? value]);
          const image = { name: "image", datatype: "UINT8", shape: [1, 1, 28, 28] };
          const id = { name: "id", datatype: "INT64", shape: [1] };
          const tensors = await send([image, id], {}, ["[9007199254740993]"]);
          const length = Number(tensors.headers.get("Inference-Header-Content-Length"));
          return [fields, (await tensors.text()).slice(0, length)];
        })"""
    )
    assert fields == [["poem", "a\nö"], ["scan", "image/png"]]
    assert json.loads(header)["inputs"][1]["data"] == [2**53 + 1]


@with_few_sites
async def test_a_restart_of_the_site_costs_neither_the_session_nor_what_was_entered(
    browser: Chromium, page: SimulatedPage
) -> None:
    page.may_fail = True
    port, told = page.server.port, "document.querySelector('#connection')"
    await page.open("models/model-1")
    await browser.until("!!document.querySelector('.preview')")
    await browser.run("document.querySelector('#trial-label').value = 'FR'")
    await page.stop()
    await browser.until(f"{told}.innerText.includes('has not responded since')")
    again, now = (PageAuthentication(os.urandom, lambda: page.sites.admins), asyncio.get_running_loop().time())
    again.resume(page.access.kept(now, 0.0), now, 0.0)
    await page.serve(again, port)
    await browser.until(f"!{told}.innerText")
    assert not await browser.run("!!document.querySelector('#key')")

    (secret,) = again._sessions
    again._sessions.pop(secret)
    page.tell("/")
    await browser.choose_file("dialog #key", page.key)
    await browser.until("!document.querySelector('dialog')")
    assert await browser.run("document.querySelector('#trial-label').value") == "FR"


async def test_a_rollout_that_begins_moves_nothing(browser: Chromium, page: SimulatedPage) -> None:
    page.views.has_rollouts = False
    await page.open("models/model-11")
    await browser.until("!!document.querySelector('.long tbody tr') && !!document.querySelector('.preview')")
    await browser.run(FRAMES)
    await browser.run(
        """(() => {
          window.moved = [];
          const isMoved = ({ previousRect: before, currentRect: now }) => before.y !== now.y;
          new PerformanceObserver((list) => {
            for (const { sources } of list.getEntries()) moved.push(...sources.filter(isMoved).map((one) => one.node?.textContent));
          }).observe({ type: "layout-shift" });
        })()"""  # noqa: E501 - embedded source keeps its own lines
    )
    page.views.has_rollouts = True
    page.tell("/data/model?name=model-11")
    await browser.until("!!document.querySelector('[data-action=Pause]:enabled')")
    await browser.run(FRAMES)
    assert await browser.run("window.moved") == []


@with_few_sites
async def test_a_rollout_shows_what_is_not_measured_and_can_be_let_pass(browser, page):
    page.views.is_held = True
    await page.open("models/model-11")
    await browser.until("document.body.innerText.includes('waits for a measurement')")
    assert "p99_ms_max not measured it takes 100 requests" in await browser.run("document.body.textContent")
    await browser.click("p > button.for-admins")
    await browser.click("dialog .primary")
    await finish(browser)
    assert page.views.commands == [["rollout", "resume", "model-11", "--unmeasured"]]


@with_few_sites
async def test_a_job_is_followed_and_cancelled(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("training")
    await browser.until("document.querySelectorAll('tbody tr').length === 30")
    listed = await browser.run("document.querySelector('tbody tr').textContent")
    assert "accuracy 93 %, loss 0.21 (mean over sites)" in listed.replace(".0 %", " %")
    await browser.click("tbody button")
    await browser.until("document.querySelectorAll('.plot path.series').length === 8")
    facts = await browser.run("document.querySelector('.facts').innerText")
    assert MARKUP in facts
    assert "hub-berlin-11 (training)" in facts
    await select(browser, "#curves-of", "shop-berlin-5")
    assert await browser.run("document.querySelector('.legend').textContent") == "all sitesshop-berlin-5"
    warned = await browser.run("document.querySelector('.data-warnings ul').innerText")
    assert warned == f"a, b: reads column {MARKUP}"
    await select(browser, "#metric", "loss")
    assert "mean over sites" in await browser.run("document.querySelector('.legend').textContent")
    small = 'import("/static/elements.js").then(({ number, percent }) => [number(0.00213), percent(0.9924)])'
    assert await browser.run(small) == ["0.00213", "99.2 %"]
    await browser.click(".actions .danger")
    await browser.click("dialog .primary")
    await browser.choose_file("#signing-key", page.key)
    await browser.until("told.includes('digits-00000000 is cancelled')")
    (signed,) = page.sites.signed
    assert isinstance(signed, Job)
    assert (signed.id, signed.is_cancelled) == ("digits-00000000", True)


@with_few_sites
async def test_a_language_models_job_shows_its_recipe_and_all_samples_of_each_site(
    browser: Chromium, page: SimulatedPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    brief, keys = page.views._brief, {"recipe": "code", "code_recipe": "causal-lm", "dataset": "shared:chats"}
    monkeypatch.setattr(page.views, "_brief", lambda number: brief(number) | keys | {"round": 3})
    await page.open("training/digits-00000001")
    await browser.until("document.body.textContent.includes('Save the model (a directory for transformers')")
    assert "causal-lm on shared:chats" in await browser.run("document.body.textContent")
    assert await browser.run("[...document.querySelectorAll('td')].some((cell) => /^1.?800$/.test(cell.textContent))")


@with_few_sites
async def test_a_region_has_one_row_and_one_curve_whoever_is_its_delegate(
    browser: Chromium, page: SimulatedPage
) -> None:
    def round_by(number: int, delegate: str) -> dict[str, object]:
        north = {"name": f"region north by {delegate}", "region": "north", "samples": 20, "loss": 0.5}
        counted = [north, {"name": "alone", "samples": 10, "loss": 0.25}]
        return {"round": number, "counted": counted, "left_out": [], "metrics": {"loss": 0.4}}

    states = {"oslo": "speaks for region north", "region north": "training", "region south": "out", "rome": "offline"}
    job = {
        "dataset": "digits",
        "round": 3,
        "rounds_done": [round_by(1, "oslo"), round_by(2, "oslo"), round_by(3, "bergen")],
        "participants": [{"name": name, "state": state, "reason": ""} for name, state in states.items()],
        "training": {"sites": [{"name": name, "per_s": 5} for name in ("region north", "oslo", "bergen")]},
        "final_sites": [{"name": name, "metrics": {"loss": 0.125}} for name in ("alone", "oslo", "milan")],
    }
    await page.open("training")

    rows, curves = await browser.run(
        f"""import("/static/training.js").then(({{ contributions, curves }}) => {{
          const job = {json.dumps(job)};
          return [
            contributions(job).map((row) => [row.name, row.state, row.rounds, row.samples, row.pace?.per_s ?? null]),
            curves(job, "loss", "").map((line) => [line.name, line.points.length]),
          ];
        }})"""
    )

    assert rows == [
        ["region north", "training", 3, 20, 5],
        ["alone", "–", 3, 10, None],  # noqa: RUF001
        ["region south", "out", 0, 0, None],
        ["rome", "offline", None, None, None],
    ]
    assert curves == [["all sites", 3], ["alone", 3], ["region north", 2]]


@with_few_sites
async def test_a_job_shows_the_exchange_that_its_file_has_set(
    browser: Chromium, page: SimulatedPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    brief, keys = page.views._brief, {"update_bits": 4, "result_bits": 8, "ranges": 3, "overlap": 0.2}
    monkeypatch.setattr(page.views, "_brief", lambda number: brief(number) | keys)
    await page.open("training/digits-00000001")
    await browser.until("document.querySelector('.facts')?.textContent.includes('Committee')")
    facts = await browser.run("document.querySelector('.facts').textContent")
    assert "Exchangeupdates in 4 bits; results in 8 bits; up to 3 ranges; overlap of up to 20 % of a round" in facts


async def saved_table(browser: Chromium) -> list[str]:
    saved = await browser.run(
        """new Promise((resolve) => {
          HTMLAnchorElement.prototype.click = () => null; // nothing is saved on this machine
          URL.createObjectURL = (blob) => (resolve(blob.text()), "");
          [...document.querySelectorAll("button")].find((one) => one.innerText === "Table as CSV").click();
        })"""
    )
    return saved.splitlines()


async def test_the_way_to_each_site_is_listed_and_explained(browser: Chromium, page: SimulatedPage) -> None:
    row = next(other for other in page.sites.rows if other["via"] and other["status"] == "alive")
    await page.open(f"sites/{row['name']}", "network")
    await browser.until("document.querySelector('.site-details').innerText.includes('Last heard')")
    await browser.until("!!document.querySelector('.site-picture td')")
    lines = await browser.run(
        "[...document.querySelectorAll('.site-picture tr')].map((row) => [...row.cells].map((one) => "
        "one.textContent).join('\\t'))"
    )
    (line,) = (text for text in lines if text.startswith(f"{row['name']}\t"))
    assert f"relayed by {row['via']}\t{row['address']}\t" in line
    assert line.endswith(f" min ago\tno\t{', '.join(row['homes'])}")
    assert any("\tnone\t" in text and "3 days ago" in text for text in lines), "a dead site"
    details = await browser.run("document.querySelector('.site-details').innerText")
    assert f"relayed by {row['via']}, which cannot decrypt" in details
    assert f"{row['address']} (accepts no calls)" in details


@pytest.mark.parametrize("site_count", [6])
async def test_what_a_relay_carried_is_shown_apart_from_what_left_it(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("flows")
    text = "document.querySelector('.view').innerText"
    await browser.until(f"{text}.includes('3 MiB passed relays in FR')")
    assert "GiB" not in await browser.run(text)
    await browser.click("[aria-label=Show] button:nth-child(4)")
    sent, carried = (await browser.run(text)).split("Carried for other sites", 1)
    assert "hub-paris-3\tFR" in sent
    assert "shop-berlin-5 (DE)\tshop-paris-1 (FR)\t2\tat least 5 GiB" in carried
    titles, first, _ = await saved_table(browser)
    assert titles.startswith("kind,label,relay,relay jurisdiction,sender,")
    assert first.startswith("forward,EU,hub-paris-3,FR,")


async def test_data_flows_are_narrowed_and_saved(browser: Chromium, page: SimulatedPage) -> None:
    await page.open("flows")
    await browser.until("document.querySelectorAll('.band.forbidden').length > 0")
    bands = "[...document.querySelectorAll('.band.forbidden')].map((one) => one.textContent).join()"
    assert "others" not in await browser.run(bands)
    await browser.click("[aria-label=Show] button:nth-child(2)")
    assert MARKUP in await browser.run("document.querySelector('.view').innerText"), "who was refused"
    await browser.click("[aria-label=Show] button")
    titles, *lines = await saved_table(browser)
    assert titles.startswith("kind,what,label,receiver,jurisdiction,entries,bytes")
    assert len(lines) == 200
    await select(browser, "#flows-site", "hub-rome-3")
    await browser.until("document.querySelectorAll('.band').length === 4")


@pytest.mark.parametrize("site_count", [6])
async def test_the_logs_of_all_sites_are_added_up_and_missing_ones_named(
    browser: Chromium, page: SimulatedPage
) -> None:
    page.may_fail = True
    for row in page.sites.rows:
        row["status"] = "dead" if row["name"] == "hub-berlin-3" else "alive"
    await page.open("flows")
    await browser.until("document.querySelector('#flows-log').length === 7")
    await select(browser, "#flows-log", "")
    await browser.choose_file("#signing-key", page.key)
    await browser.until("document.querySelector('.view').innerText.includes('5 KiB from 5 sites')")
    assert (await browser.run("document.querySelector('.problem').innerText")).endswith(": hub-berlin-3")
    await browser.until("document.querySelector('.sankey').textContent.includes('plant-berlin-2 (DE)')")
    bars = "[...document.querySelectorAll('.sent')].map((one) => +one.textContent.match(/(\\d) KiB|$/)[1] || 0)"
    assert sum(await browser.run(bars)) == 5


@pytest.mark.parametrize("site_count", [40])
@pytest.mark.parametrize("signs_here", [False, True])
async def test_the_logs_of_more_sites_than_one_request_names_are_read_with_either_key(
    browser: Chromium, page: SimulatedPage, *, signs_here: bool
) -> None:
    for number, row in enumerate(page.sites.rows):
        row["status"] = "dead" if number in (3, 20) else "alive"
    page.signs, port = signs_here, page.server.port
    await page.stop()
    await page.serve(page.access, port)
    await page.open("flows")
    await browser.until("document.querySelector('#flows-log').length === 41")
    await select(browser, "#flows-log", "")
    if not signs_here:
        await browser.choose_file("#signing-key", page.key)
    await browser.until("document.querySelector('.view').innerText.includes('from 38 sites')")
    assert "2 of 40 logs" in await browser.run("document.querySelector('.problem').innerText")


@pytest.mark.parametrize("site_count", [6])
async def test_curves_keep_their_gaps_and_name_the_sites_that_are_missing(
    browser: Chromium, page: SimulatedPage
) -> None:
    for row in page.sites.rows:
        row["status"] = "dead" if row["name"] == "hub-berlin-3" else "alive"
    lines = (
        "[...document.querySelectorAll('.plot:first-child path.series')].map((one) => "
        "one.getAttribute('d').split('M').length - 1)"
    )
    latest = (
        "[...document.querySelector('.plot tbody tr:last-child').cells].slice(1).map((one) => one.textContent).join()"
    )
    await page.open("history")
    assert await browser.until(f"{lines}.length && {lines}") == [2], "one line, in two parts"
    assert await browser.run("document.querySelector('.unheard').innerText") == (
        "No metrics from hub-berlin-3 (it is offline: the other sites do not hear it)."
    )
    await browser.click(".plot summary")
    await browser.until(f"{latest} === '50'")
    await browser.click("[aria-label='Each site in this period'] tbody button")
    await browser.until(f"{latest} === '10,1'")
    await select(browser, "#history-model", "model-1")
    await browser.until(f"{latest} === '1,1'")
    await browser.click("[aria-label=Period] :nth-child(3)")
    await browser.until("document.querySelectorAll('.plot tbody tr').length >= 181")
    await browser.run("localStorage.removeItem('history'); location.hash = '#/sites/hub-berlin-3'")
    await browser.click(".site-content a")
    await browser.until("document.querySelector('.unheard').innerText.includes('hub-berlin-3')")
    assert await browser.run("document.querySelector('.curves').hidden")


@pytest.mark.parametrize("site_count", [6])
async def test_the_map_fits_the_shops_of_one_town_and_follows_one_that_moves(
    browser: Chromium, page: SimulatedPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number, row in enumerate(page.sites.rows):
        monkeypatch.setitem(PLACES, row["name"], (52.5 + number / 100, 13.4 + number % 3 / 50))
    fits = """(() => {
      const frame = document.querySelector(".plane").getBoundingClientRect();
      const ys = [...document.querySelectorAll(".mark[transform]")].map((one) => one.getBoundingClientRect().y);
      const [top, bottom] = [Math.min(...ys), Math.max(...ys)];
      return top > frame.top && bottom < frame.bottom && bottom - top > 0.6 * frame.height;
    })()"""
    await browser.show(1280, 972)  # the scale depends on the map's height
    await page.open("sites")
    await browser.until(f"{fits} && document.querySelector('text.scale').textContent === '1 km'")
    monkeypatch.setitem(PLACES, row["name"], (37.4, 13.4))
    page.tell("/data/sites")
    await browser.until(f"{fits} && !document.querySelector('text.scale')")


async def select(browser: Chromium, selector: str, value: str) -> None:
    await browser.run(
        f"((one) => {{ one.value = '{value}'; one.dispatchEvent(new Event('change')); }})"
        f"(document.querySelector('{selector}'))"
    )


@pytest.mark.parametrize("site_count", [12], ids=["few"])  # axe-core looks at every text
@pytest.mark.parametrize("is_dark", [False, True])
async def test_nothing_on_the_page_is_a_barrier(browser: Chromium, page: SimulatedPage, *, is_dark: bool) -> None:
    """axe-core finds no violation, and a phone needs no sideways scrolling."""
    fetch = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))
    fetch["main"]()
    for row, status in zip(page.sites.rows[-3:], ("dead", "suspect", "draining"), strict=True):
        row["status"] = status
    # Each width has one colour scheme, whose colours are variables.
    width = 360 if is_dark else 1280
    await browser.show(width, 800, is_dark=is_dark)
    await page.open("training")
    await browser.run(f"{fetch['OUT'].read_text()}; 0")
    for view, picture, sign in (
        (
            ("overview", "", ".overview:has(.mark[transform]) .area-chart"),
            ("sites", "table", ".site-picture td"),
            ("models/model-11", "", ".preview"),
            ("sites/hub-berlin-3", "map", ".site-details dd"),
            ("training/digits-00000001", "", ".rounds"),
            ("flows", "", ".band"),
            ("history/hub-berlin-3/", "", ".curves path.series"),
        )
        if is_dark
        else (
            ("overview", "", ".overview:has(.mark[transform]) .area-chart"),
            ("sites", "map", ".site-picture .mark[transform]"),
            ("models", "", ".models-table td"),
            ("sites/hub-berlin-3", "latency", ".view:has(.mark[transform]) dd"),
            ("flows", "", ".band"),
            ("upgrades", "", ".view:has(td) .wave"),
            ("history", "", ".curves path.series"),
        )
    ):
        await browser.run(f"localStorage.sites = '{picture}'; location.hash = '#/{view}'")
        await browser.until(f"!!document.querySelector('{sign}')")
        await browser.run(FRAMES)
        await check_barriers(browser, width)
    await browser.run("location.hash = '#/models'")
    await browser.click(".models [aria-label=Show] :nth-child(4)")
    await browser.until("!!document.querySelector('.rollout')")
    assert await browser.run("document.documentElement.scrollWidth") <= width


@pytest.mark.parametrize("view", ["flows", "sites"])
@with_few_sites
async def test_a_view_says_that_it_is_loading(browser: Chromium, page: SimulatedPage, view: str) -> None:
    await page.open("training")
    await browser.run(
        "{ const [real, held] = [fetch, new Promise((go) => (window.answer = go))];"
        "window.fetch = (path, more) => path.startsWith('static') ? real(path) : held.then(() => real(path, more));"
        f"location.hash = '#/{view}' }}"
    )
    await browser.until(f"!!document.querySelector('.view.{view}') && main.innerText.includes('Loading')")
    assert not await browser.run("/Nothing was sent|are healthy/.test(main.innerText)")
    await browser.run("answer()")
    await browser.until("!main.innerText.includes('Loading')")


@with_few_sites
async def test_a_phone_shows_problems_first_and_whole_tables(browser: Chromium, page: SimulatedPage) -> None:
    page.sites.rows[-1]["status"] = "dead"
    await browser.show(360, 1400)
    await page.open("sites", picture="table")
    await browser.until("document.querySelector('.in-trouble td').offsetHeight > 0")
    top = "document.querySelector('{}').offsetTop".format
    assert await browser.run(f"{top('.in-trouble')} < {top('.site-stage')}")
    for view in ("sites", "models/model-11", "training/digits-00000001", "flows", "upgrades"):
        name = view.partition("/")[0]
        await browser.run(f"location.hash = '#/{view}'")
        await browser.until(f"!!document.querySelector('.{name}[aria-busy=false] td')")
        await browser.run(f"document.querySelectorAll('details').forEach(one => one.open = true); {FRAMES}")
        if folder := os.environ.get("ATOLL_PICTURES"):
            await browser.picture(Path(folder, f"phone-{name}.png"))
        cut = "[...document.querySelectorAll('html, .scrolling')].filter(one => one.scrollWidth > one.clientWidth)"
        assert await browser.run(f"{cut}.map(one => one.ariaLabel)") == [], view


async def check_barriers(browser: Chromium, width: int) -> None:
    found = await browser.run(
        "axe.run({resultTypes: ['violations']}).then(({violations}) => violations.map("
        "one => `${one.id}: ${one.nodes[0].html} ${one.nodes[0].failureSummary}`))"
    )
    assert found == [], width
    assert await browser.run("document.documentElement.scrollWidth") <= width


async def test_an_admin_signs_in_with_the_key_file(
    browser: Chromium, page: SimulatedPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_handshake_limits, "HANDSHAKE_TIMEOUT_S", WAIT_S)  # a busy browser
    page.may_fail = True
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*certificate(page.folder))
    keystore.make_admin(page.folder / "other.key")
    page.sites.release = replace(page.sites.release, rollout=Rollout(is_paused=True))
    await page.serve(PageAuthentication(os.urandom, lambda: page.sites.admins), context=tls)
    await page.open("upgrades")
    await browser.choose_file("#key", page.folder / "other.key")
    await browser.until("document.querySelector('.problem').innerText.includes('is not an admin')")
    await browser.choose_file("#key", page.folder / "certificate.pem")
    await browser.until("document.querySelector('.problem').innerText.includes('BEGIN PRIVATE KEY')")
    await browser.choose_file("#key", page.key)
    # Every site installs a signed upgrade for root, and no page can vouch for one.
    await browser.until("document.querySelectorAll('tbody tr').length === 200")
    await browser.until("document.querySelector('.panel')?.innerText.includes('paused: 150 of 200 sites')")
    assert "atoll upgrade resume" in await browser.run("document.querySelector('.panel').innerText")
    assert await browser.run("document.querySelectorAll('.actions button').length") == 0
    # The key stays in the browser, and signs what the admin changes.
    await browser.run("location.hash = '#/sites/hub-rome-7'")
    await browser.click(".drain")
    await browser.click("dialog .primary")
    await browser.until("document.querySelector('.site-details .state').innerText === 'draining'")
    await browser.click("#sign-out")
    await browser.until("!!document.querySelector('#key')")


@with_few_sites
async def test_the_menu_hides_unused_features_but_links_and_the_keyboard_reach_them(browser, page):
    listed = "[...document.querySelectorAll('nav a')].filter(one => one.checkVisibility()).map(one => one.innerText)"
    page.unused = {"training", "code", "upgrades"}
    await page.open("upgrades")
    assert {"Training", "Code", "Upgrades"} & {*await browser.run(listed)} == {"Upgrades"}
    await browser.run("more.focus()")
    assert await browser.run("more.innerText") == "More features (2)"
    await browser.press("Enter")
    assert await browser.run("document.activeElement.innerText") == "Training"
    await browser.press("Enter")
    await browser.until("!!document.querySelector('.view.training') && document.activeElement === main")
    await browser.click("#more")
    assert "Code" not in await browser.run(listed)
    page.unused.remove("code")
    page.tell("/data/unused-views")
    await browser.until(f"{listed}.includes('Code')")


@with_few_sites
async def test_a_phone_s_menu_opens_and_closes_by_keyboard(browser, page):
    await browser.show(375, 700)
    await page.open("sites")
    assert not await browser.run("views.checkVisibility()")
    await browser.press("Tab", "Tab", "Tab", "Enter", "Tab")
    assert await browser.run("document.activeElement.matches('nav a:focus-visible')")
    await browser.press("Escape")
    assert await browser.run("document.activeElement === menu && !views.checkVisibility()")
    await browser.press("Enter", "Tab", "Tab", "Enter")
    await browser.until("document.activeElement === main && !views.checkVisibility()")


@with_few_sites
async def test_the_map_appears_only_if_sites_have_locations(browser, page):
    for row in page.sites.rows:
        row |= {"region": "workshop", "jurisdiction": "local"}
    await page.open("sites")
    await browser.until("document.querySelectorAll('.site-picture tbody tr').length === 12")
    assert "Map" not in await browser.run("document.querySelector('[aria-label=View]').innerText")
    await browser.run("location.hash = '#/overview'")
    await browser.until("main.innerText.includes('12 in 1 region')")
    assert await browser.run("document.querySelector('.small-map').hidden")
    page.sites.rows[0]["jurisdiction"] = "DE"
    page.tell("/data/sites")
    await browser.until("document.querySelectorAll('.small-map .mark[transform]').length === 1")


async def test_the_overview_of_a_large_fleet_is_short_and_counts_what_it_leaves_out(browser, page):
    await page.show_fleet(LargeFleet(1001))
    await page.open("overview")
    await browser.until("document.querySelectorAll('.small-map .mark[transform]').length === 16")
    await browser.until("!!document.querySelector('.area-chart') && !!document.querySelector('.overview td')")
    assert await browser.run("document.querySelectorAll('.overview tbody tr').length") == 8
    text = await browser.run("main.innerText")
    assert "8 of 20" in text
    assert "No known problem, but no report from" in text


async def test_the_overview_lists_the_worst_problems_and_counts_the_others(browser, page):
    for row in page.sites.rows[1:21]:
        row["status"] = "dead"
    await page.open("overview")
    await browser.until("main.innerText.includes('more, which Sites, Models and Applications list')")
    await browser.until("main.innerText.includes('Not counted: ')")
    assert await browser.run("document.querySelectorAll('.problems li .bad').length") == 5


@with_few_sites
async def test_a_file_that_several_logs_have_counts_once(browser, page):
    await page.open("training")
    found = await browser.run(
        """import("/static/flow_logs.js").then(({ together }) => {
          const log = (name, sizes, more = {}) => {
            const bytes = Object.values(sizes).reduce((a, b) => a + b);
            const flow = { kind: "blob", what: "m:1", label: [], site: "c", is_within: true, entries: 2, bytes };
            const files = Object.entries(sizes).map(([digest, bytes]) => ({ flow: 0, digest, bytes, bin: 0 }));
            const bins = { since: 1, bin_s: 1, bytes_by_bin: [bytes], refused_by_bin: [0] };
            return { name, flows: [flow], files, refused: [], failed: [], ...bins, ...more };
          };
          return [[log("a", { x: 900, y: 5 }), log("b", { x: 900 })], [log("a", { x: 9 }), log("b", { x: 9 }, { files: undefined })]]
            .map(together)
            .map((all) => [all.flows.map((row) => [row.from, row.entries, row.bytes]), all.bytes_by_bin.reduce((a, b) => a + b), all.isUpperBound]);
        })"""  # noqa: E501 - embedded source keeps its own lines
    )
    assert found[0] == [[["a", 1, 5], ["a, b", 3, 900]], 905, False]
    assert found[1] == [[["a", 2, 9], ["b", 2, 9]], 18, True], "an older site names no files"


@with_few_sites
async def test_the_tab_key_goes_through_the_overview_in_reading_order_with_a_visible_focus(browser, page):
    await page.open("overview")
    await browser.until("!!document.querySelector('.overview:has(.mark[transform]):has(td) .area-chart')")
    await browser.press("Tab", "Enter")
    stops = []
    while "Open the map of all sites" not in stops and len(stops) < 60:
        await browser.press("Tab")
        assert await browser.run("getComputedStyle(document.activeElement).outlineStyle") == "solid", stops
        stops.append(await browser.run("document.activeElement.ariaLabel ?? document.activeElement.innerText"))
    landmarks = ["Longer periods", "Models", "Jobs", "Sites", "Open the map of all sites"]
    assert [stop for stop in dict.fromkeys(stops) if stop in landmarks] == landmarks
