"""The web UI's view of streams in Chromium, with real sites and real video."""

import json
import runpy
import tomllib

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import ROOT, that_met, wait_for

from tests.cameras import clip

pytestmark = pytest.mark.process
AXE = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))
MANUALS_EVENT = json.loads((ROOT / "docs/streams/sinks.md").read_text().split("```")[1].removeprefix("text"))
SHAPES = "/1/sources/door/shapes"


def settings(site):
    url = clip() if site.name == "berlin" else site.folder / "missing.mp4"
    site.configure(f'[sources.door]\nurl = "{url}"\nlines = {{ corner = [[0, 0.1], [0.1, 0]] }}')


@pytest.fixture(scope="module")
def site():
    with that_met({"berlin": "DE", "bonn": "DE"}, settings) as (site, _):
        site.cli("model", "push", str(ROOT / "examples/people/people.onnx"), "--name", "people")
        file = site.folder / "fleet.toml"
        file.write_text('[stream.visitors]\nsource = "door"\nmodel = "people"\nevents = "tracks"\n')
        site.cli("apply", str(file))
        wait_for(lambda: any(one["events"] for one in site.get("/1/streams")["streams"]), 120, "events", [site])
        yield site


async def shows(browser, text):
    await browser.until(f"document.body.innerText.includes({json.dumps(text)})")


async def draw(browser, name, points):
    box = await browser.run(
        "{ const one = document.querySelector('.source-picture img'); one.scrollIntoView({block: 'center'});"
        " one.getBoundingClientRect().toJSON() }"
    )
    for x, y in points:
        for kind in ("mousePressed", "mouseReleased"):
            await browser.mouse(kind, box["x"] + x * box["width"], box["y"] + y * box["height"])
    await browser.run("document.querySelector('#shape-name').select()")
    await browser.press(name, "Enter")


async def check_layout(browser, file):
    assert await browser.run("axe.run().then((found) => found.violations)") == []
    assert await browser.run("document.documentElement.scrollWidth <= document.documentElement.clientWidth")
    await browser.picture(file)


async def test_an_admin_sees_all_streams_and_draws_shapes_that_make_events(site, tmp_path):
    AXE["main"]()
    line, zone = [[0.6, 0.05], [0.6, 0.95]], [[0.1, 0.1], [0.9, 0.1], [0.9, 0.9], [0.1, 0.9]]
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1300)
            await browser.go(site.json("ui")["url"])
            await browser.click("nav [href='#/streams']")
            await shows(browser, "1 stream at 2 sites")
            await shows(browser, "source door fails")
            await browser.run(f"{AXE['OUT'].read_text()}; 0")
            await check_layout(browser, tmp_path / "all.png")
            await browser.click("tbody tr:has(.badge.bad) button")
            await shows(browser, "admins see them in the web UI of bonn")
            await browser.click("main [href='#/streams']")
            await browser.click("tbody tr:has(.badge.good) button")
            await browser.until("document.querySelector('.source-picture img').naturalWidth === 640")
            await browser.until("document.querySelectorAll('.plot path.series[d^=M]').length === 3")
            await draw(browser, "<b>no name</b>", line)
            await shows(browser, "these lines and zones cannot be used")
            await draw(browser, "entrance", [])
            await shows(browser, "Remove line entrance")
            await check_layout(browser, tmp_path / "one.png")
            await browser.run("document.querySelector('#messages').replaceChildren()")
            await browser.show(390, 800, is_dark=True)
            await browser.click(".shapes .choice button:last-child")
            await draw(browser, "hall", zone)
            await shows(browser, "Remove zone hall")
            await browser.click("[aria-label='Saved shapes'] button")
            await browser.click("dialog button:last-child")
            await browser.until("!document.body.innerText.includes('Remove line corner')")
            await check_layout(browser, tmp_path / "phone.png")
            shown = tomllib.loads(await browser.run("document.querySelector('.shapes pre').textContent"))
            assert [one for one in browser.errors if "400" not in one] == []
        finally:
            await browser.close()
        assert shown == {
            "lines": {"entrance": [pytest.approx(one, abs=0.01) for one in line]},
            "zones": {"hall": [pytest.approx(one, abs=0.01) for one in zone]},
        }
        await events_name(http, site, {"entrance", "hall"})
        site.stop()
        site.start().wait_ready()
        assert shown.items() <= site.get(SHAPES).items()
        wait_for(lambda: any(one["analysed"] for one in site.get("/1/streams")["streams"]), 120, "frames", [site])
        await events_name(http, site, {"hall"})


async def events_name(http, site, names):
    """Return when new events have named all these lines and zones."""
    async with http.get(f"http://{site.http}/v2/streams/visitors/events", raise_for_status=True) as response:
        while names:
            line = await response.content.readline()
            assert line
            event = json.loads(line.partition(b"data: ")[2] or "{}")
            if "line" in event:
                assert event.keys() == MANUALS_EVENT.keys()
            names -= {event.get("line"), event.get("zone")}
