"""The figures of the web UI, in a browser, against what real sites are known to have done."""

import asyncio

import aiohttp
import pytest
import pytest_asyncio
from chromium import Chromium
from daemon_cluster import ROOT, that_met
from page_checks import check_layout, shows, texts
from serving_models import MAGIKA

pytestmark = [pytest.mark.process, pytest.mark.timeout(300), pytest.mark.asyncio(loop_scope="module")]


@pytest.fixture(scope="module")
def sites():
    with that_met({"kiel": "DE", "lyon": "FR", "rome": "IT"}) as sites:
        yield sites


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(sites, tmp_path_factory):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path_factory.mktemp("profile"))
        await browser.show(1280, 900)
        await browser.go(sites[0].json("ui")["url"])
        yield browser
        await browser.close()


async def test_an_empty_cluster_shows_next_steps_and_no_figure_that_it_lacks(browser, tmp_path):
    await shows(browser, "No model yet")
    await shows(browser, "at all 3 sites")
    assert await texts(browser, ".tile .figure") == ["0", *"\N{EN DASH}" * 2]
    await check_layout(browser, tmp_path / "empty.png")
    listed = await texts(browser, "nav a:not([hidden])")
    assert listed[:2] == ["Overview", "Models"]
    assert not {"Training", "Streams", "Upgrades", "Backups"} & {*listed}
    for view in ("training", "streams", "learning", "label", "code", "settings"):
        await browser.run(f"location.hash = '#/{view}'")
        guide = await browser.until(f"document.querySelector('.{view} .next-step:not([hidden]) a')?.pathname")
        assert (ROOT / guide[1:]).with_suffix(".md").is_file()
    await browser.click(".brand")


async def test_each_request_counts_once_wherever_it_runs(sites, browser, tmp_path):
    kiel = sites[0]
    kiel.cli(
        "model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--version", "1", "--sites", "lyon"
    )
    await shows(browser, "ready at 1 site")
    async with aiohttp.ClientSession() as http:
        for site in sites:
            while (await http.get(f"http://{site.http}/v2/models/double/ready")).status != 200:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
            for number in range(40):
                body = {"x": [[1, 2]]} if number % 10 else {"y": 1}
                async with http.post(f"http://{site.http}/v2/models/double/ask", json=body) as response:
                    assert response.status == (200 if number % 10 else 400)
    await shows(browser, "120 requests")
    await shows(browser, "0 failed (5xx); not errors: 12 rejected (4xx)")
    assert await texts(browser, "[data-figure=errors] .figure, td[data-title=Errors]") == ["0 %"] * 2
    assert await texts(browser, "td[data-title=Rejected]") == ["10 %"]
    await check_layout(browser, tmp_path / "overview.png")
    await browser.show(375, 800, is_dark=True)
    await check_layout(browser, tmp_path / "phone.png")
    await browser.show(1280, 900)

    await browser.click("nav a[href='#/models']")
    await browser.until("Number(document.querySelector('.models-table td').innerText) >= 108 / 60")
    assert (await texts(browser, ".models-table td"))[1] == "0 %"
    await check_layout(browser, tmp_path / "models.png")
    await browser.click(".brand")


async def test_a_model_counts_once_for_each_site_that_gets_it(sites, browser, tmp_path):
    """Rome can fetch it from both others, and each that supplies a part records the whole size."""
    kiel = sites[0]
    for places in ("kiel,lyon", "kiel,lyon,rome"):
        kiel.cli("model", "push", str(MAGIKA), "--name", "types", "--version", "1", "--sites", places)
        await shows(browser, f"ready at {places.count(',') + 1} sites")
    await browser.run("location.hash = '#/flows'")
    await browser.until("document.querySelector('#flows-log').length === 4")
    await browser.run(
        "{ const log = document.querySelector('#flows-log'); log.value = ''; log.dispatchEvent(new Event('change')); }"
    )
    await shows(browser, "from 3 sites")
    await shows(browser, f"types:1 · {2 * MAGIKA.stat().st_size / 2**20:.2f} MiB")
    await browser.picture(tmp_path / "flows.png")


async def test_a_lost_site_needs_attention_and_is_not_counted(sites, browser, tmp_path):
    await browser.click(".brand")
    sites[1].crash()
    await shows(browser, "Site lyon")
    await shows(browser, "Not counted: lyon")
    await shows(browser, "Model double")
    assert "healthy" not in (await texts(browser, ".verdict"))[0]
    await check_layout(browser, tmp_path / "lost.png")


async def test_models_shows_the_same_share_of_errors(sites, browser):
    kiel = sites[0]
    (kiel.folder / "broken.py").write_text("def answer(x: int):\n    raise RuntimeError('broken')\n")
    kiel.cli("model", "push", str(kiel.folder / "broken.py"), "--name", "broken", "--no-check", "--sites", "kiel")
    async with aiohttp.ClientSession() as http:
        while (await http.get(f"http://{kiel.http}/v2/models/broken/ready")).status != 200:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        for body, status in [({"y": 1}, 400)] * 2 + [({"x": 1}, 500)] * 3:
            async with http.post(f"http://{kiel.http}/v2/models/broken/ask", json=body) as response:
                assert response.status == status
    for link, cells in ((".brand", "td[data-title=Errors]"), ("nav a[href='#/models']", ".models-table td")):
        await browser.click(link)
        await browser.until(f"[...document.querySelectorAll('{cells}')].some((cell) => cell.innerText === '60 %')")


async def test_an_ended_session_is_no_problem_of_the_quotas(browser):
    script = """(async () => {
      const { watchLimits } = await import(new URL('limits.js', document.querySelector('script[type=module]').src));
      const [shown, real] = [[], fetch];
      for (const status of [401, 500]) {
        const refuse = async () => Response.json({ error: { what: 'refused' } }, { status });
        window.fetch = (url, ...rest) => (`${url}`.includes('1/limits') ? refuse : real)(url, ...rest);
        const watch = watchLimits('', () => shown.push(status));
        await watch.refresh().finally(() => ((window.fetch = real), watch.stop()));
      }
      return shown;
    })()"""
    await shows(browser, "Overview")
    assert await browser.run(script) == [500]
