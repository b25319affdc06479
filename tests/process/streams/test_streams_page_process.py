"""The views of streams, counts and labels in Chromium at a hub, with real video at a shop that accepts no calls."""

import csv
import getpass
import json
import tomllib
from contextlib import closing
from datetime import datetime, time, timedelta
from zoneinfo import ZoneInfo

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import ROOT, that_met, wait_for
from page_checks import AXE, accesses, check_layout, shows, status_of, texts

from agent.config.sections.site import SiteSection
from agent.config.settings import SiteSettings
from agent.features.streams.drivers.totals_store import Batch, TotalsStore
from agent.features.streams.logic.totals import Quarter, Series, Totals
from agent.foundation.errors import AtollError
from tests.cameras import clip

pytestmark = pytest.mark.process
MANUALS_EVENT = json.loads((ROOT / "docs/streams/sinks.md").read_text().split("```text")[1].partition("```")[0])
SHAPES = "/1/sources/door/shapes"
ZONES = {"shop": "Europe/Berlin", "boston": "America/New_York"}
SHOP = """
residency = ["DE"]
[network]
inbound = false
[datasets.door]
collect = "people"
samples_per_day = 1000000
"""
CONSENT = """
[snapshots]
sources = ["door"]
[remote_access]
sites = ["hub", "boston"]
sources = ["door"]
datasets = ["door"]
"""
DAYS = [datetime.now().astimezone().date() - timedelta(days) for days in range(6, 1, -1)]
"""They are over in every time zone. On the last of them, the shop's camera was blind from 13:00 to 14:30."""
VISITORS = dict(enumerate((12, 25, 41, 58, 66, 49, 37, 44, 61, 78, 52, 19), start=8))


def store_earlier_days(site):
    totals = Totals()
    for day in DAYS:

        def at(hours, day=day):
            return int((datetime.combine(day, time(), ZoneInfo(ZONES[site.name])) + timedelta(hours=hours)).timestamp())

        has_gap = (site.name, day) == ("shop", DAYS[-1])
        totals.seen += [(at(0), at(13)), (at(14.5 if has_gap else 13), at(24))]
        for hour, count in VISITORS.items():
            if not (has_gap and hour == 13):
                totals.quarters[at(hour + 0.5)] = Quarter(count, count, 800 * count, 80 * count)
    path = SiteSettings(site=SiteSection(state_dir=site.state_dir)).totals_path
    path.parent.mkdir(0o700, exist_ok=True)
    with closing(TotalsStore(path)) as store:
        store.add([Batch({Series("visitors", "door", "line", "entrance"): totals})])


def configure(site, more=""):
    url = clip() if site.name == "shop" else site.folder / "missing.mp4"
    line = "corner" if site.name == "shop" else "entrance"
    source = f'[sources.door]\nurl = "{url}"\nlines = {{ {line} = [[0, 0.2], [0.1, 0]] }}'
    site.configure(f'[maintenance]\ntime_zone = "{ZONES[site.name]}"\n{source}{SHOP * (site.name == "shop")}{more}')


def prepare(site):
    if site.name in ZONES:
        configure(site)
        store_earlier_days(site)


@pytest.fixture(scope="module")
def sites():
    AXE["main"]()
    with that_met({"hub": "DE", "shop": "DE", "boston": "US"}, prepare) as (hub, shop, boston):
        hub.cli("model", "push", str(ROOT / "examples/people/people.onnx"), "--name", "people", "--sites", "shop")
        hub.cli("apply", "-", "--yes", text='[stream.visitors]\nsource = "door"\nmodel = "people"\nevents = "tracks"')
        wait_for(lambda: any(row["events"] for row in shop.get("/1/streams")["streams"]), 120, "events", [shop])
        yield hub, shop, boston


@pytest.fixture
async def browser(tmp_path):
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            await browser.show(1280, 1400)
            yield browser
            assert [error for error in browser.errors if "400" not in error and "403" not in error] == []
        finally:
            await browser.picture(tmp_path / "last.png")
            await browser.close()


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


async def test_an_admin_at_the_hub_draws_on_a_shops_picture_once_it_consents(sites, browser, tmp_path):
    hub, shop, _ = sites
    line, zone = [[0.6, 0.05], [0.6, 0.95]], [[0.1, 0.1], [0.9, 0.1], [0.9, 0.9], [0.1, 0.9]]
    await browser.go(hub.json("ui")["url"] + "/streams")
    await shows(browser, "1 stream at 2 sites")
    await shows(browser, "source door fails")
    await check_layout(browser, tmp_path / "all.png")
    await browser.click("tbody tr:last-child button")
    await shows(browser, "it has not consented")
    assert await status_of(browser, "1/sources/door@shop/shapes", {}) == 403
    assert await status_of(browser, "1/samples/door@shop") == 403
    assert not (shop.state_dir / "streams/snapshots").exists()

    configure(shop, CONSENT)
    shop.cli("reload")
    await browser.click("#picture-refresh")
    await browser.until("document.querySelector('.source-picture .found rect') !== null")
    await browser.until("document.querySelectorAll('.plot path.series[d^=M]').length === 3")
    await draw(browser, "<b>no name</b>", line)
    await shows(browser, "Use a name of")
    with pytest.raises(AtollError, match="cannot be used"):
        hub.admin.post("/1/sources/door@shop/shapes", {"lines": {"<b>": line}})
    await draw(browser, "Entrance", [])
    await shows(browser, "Remove line entrance")
    await browser.click("[aria-label='Saved shapes'] button")
    await browser.click("dialog button:last-child")
    await browser.until("!document.body.innerText.includes('Remove line corner')")
    await browser.until("document.querySelector('.inside text').getAttribute('x') > 0")
    await browser.click("[data-flips=entrance]")
    await browser.until("document.querySelector('.inside text').getAttribute('x') < 0")
    await events_name(shop, {"entrance"})

    await browser.show(390, 1600, is_dark=True)
    await browser.click(".shapes .choice button:last-child")
    await draw(browser, "hall", zone)
    await shows(browser, "Remove zone hall")
    await shows(browser, "A person entered the zone hall.")
    await check_layout(browser, tmp_path / "phone.png")
    await browser.show(1280, 1400)
    await browser.until("document.querySelector('.today .choice button:last-child')?.textContent === 'zone hall'")
    await browser.click(".today .choice button:last-child")
    await browser.until("document.querySelector('.today dd').textContent > 0")
    await check_layout(browser, tmp_path / "one.png")
    await browser.click(".stream-events button[value]")
    await browser.until("document.querySelector('dialog img')?.naturalWidth > 400")
    await browser.picture(tmp_path / "snapshot.png")

    shown = tomllib.loads(*await texts(browser, ".shapes pre"))
    assert shown == {
        "lines": {"entrance": [pytest.approx(point, abs=0.01) for point in line]},
        "inside": {"entrance": "left"},
        "zones": {"hall": [pytest.approx(point, abs=0.01) for point in zone]},
    }
    assert shown.items() <= shop.get(SHAPES).items()
    recorded = accesses(shop)
    assert recorded["drew", "source door"]["entries"] == 4
    for action in ("drew", "viewed"):
        assert f"user {getpass.getuser()}" in (by := recorded[action, "source door"]["by"])
        assert by.endswith(" at hub")


async def test_the_first_screen_says_what_the_fleet_is_doing_and_a_panel_shows_the_cameras(sites, browser, tmp_path):
    await browser.show(1340, 760)
    await browser.go(sites[0].json("ui", "--read-only")["url"])
    await shows(browser, "ready at 1 site")
    await browser.until("/today \\d+ in.* failing/.test(document.querySelector('[data-activity=streams]').innerText)")
    await browser.until("/failing streams?: .*visitors/.test(document.querySelector('.problems').innerText)")
    await check_layout(browser, tmp_path / "first.png")
    await browser.run("location.hash = '#/sites/boston'")
    await shows(browser, "visitors: failing")
    await browser.until("/Processors\\s+[1-9]\\d* % busy/.test(document.body.innerText.replace(/\\s/g, ' '))")
    await check_layout(browser, tmp_path / "panel.png")


async def test_a_labeller_at_the_hub_labels_a_shops_frame_on_its_record(sites, browser, tmp_path):
    hub, shop, _ = sites
    await browser.go(hub.json("label", "door", "--site", "shop", "--labeller", "Ana")["url"])
    await browser.until("document.querySelector('.sample img')?.naturalWidth > 0")
    sample = await browser.run("document.querySelector('.sample').dataset.id")
    await check_layout(browser, tmp_path / "label.png")
    await browser.press("n", "Enter")
    await browser.until(f"document.querySelector('.sample').dataset.id !== '{sample}'")
    (labelled,) = shop.get("/1/samples/door", labeller="person")["samples"]
    assert (labelled["id"], bool(labelled["label"])) == (sample, True)
    assert "'Ana'" in accesses(shop)["labelled", "door"]["by"]
    assert await status_of(browser, "1/sources/door@shop/frame", {}) == 403
    assert await status_of(browser, "1/samples/door") == 403


async def test_a_viewer_gets_totals_with_gaps_and_events_but_no_picture(sites, browser, tmp_path):
    hub, whole = sites[0], sum(VISITORS.values())
    row = ".count-table tr:has([href*=':shop:']):last-child td"
    await browser.call("Page.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    await browser.show(1280, 760)
    await browser.go(hub.json("ui", "--read-only")["url"] + "/counts")
    await shows(browser, "Busiest day")
    assert (await texts(browser, row))[1:6] == [str(whole)] * 4 + [f"{whole - VISITORS[13]}*"]
    await check_layout(browser, tmp_path / "days.png")
    await browser.click(f".count-table [value='{DAYS[-1]}']")
    await shows(browser, "Busiest hour")
    assert (await texts(browser, row))[8:17] == ["0", "12", "25", "41", "58", "66", "gap", "37*", "44"]
    assert await texts(browser, "[title='Not counted for 30 min: 14:00–14:30']") == ["37*"]  # noqa: RUF001 - a range
    await check_layout(browser, tmp_path / "hours.png")
    await browser.click("#counts-csv")
    saved = wait_for((tmp_path / f"counts-{DAYS[-1]}.csv").read_text, 30, "the download")
    day = ("--since", str(DAYS[-1]), "--until", str(DAYS[-1]))
    assert cells(saved) == cells(hub.cli("stream", "counts", "--fleet", "--csv", "--by", "hour", *day).stdout)
    await browser.show(390, 1000, is_dark=True)
    await check_layout(browser, tmp_path / "hours-phone.png")
    await browser.click("#counts-sum")
    await browser.until("document.querySelector('.count-table tbody th').textContent === 'boston'")
    await browser.click("#counts-sum")

    await browser.click(".count-table [href*=':shop:']")
    await browser.until("document.querySelector('.stream-events time') !== null")
    assert "person" not in str(await texts(browser, ".stream-events"))
    for action in ("frame", "events", "snapshot", "shapes"):
        assert await status_of(browser, f"1/sources/door@shop/{action}", {}) == 403
    assert await status_of(browser, "1/samples/door@shop") == 403


def cells(text):
    return sorted([cell.removesuffix(".0") for cell in line] for line in csv.reader(text.splitlines()))


def test_consent_does_not_reach_beyond_the_residency_or_to_unnamed_persons(sites):
    hub, shop, boston = sites
    for path in ("sources/door@shop/frame", "sources/door@shop/shapes", "samples/door@shop/labels"):
        with pytest.raises(AtollError, match="residency"):
            boston.admin.post(f"/1/{path}", {})
    assert boston.get("/1/samples", site="shop") == {"datasets": {}}
    arguments = {"source": "door", "stream": "visitors", "action": "frame"}
    assert boston.admin.post("/1/sites/shop/latest-events", {"arguments": arguments})["events"] is None
    with pytest.raises(AtollError, match="must name a person"):
        hub.admin.post("/1/sites/shop/source", {"arguments": arguments})
    assert shop.admin.post("/1/sources/door/frame")["jpeg"]
    assert ",DE,hub," in shop.cli("audit", "report", "--csv").stdout


async def test_drawings_survive_a_restart_and_a_metered_shop_sends_pictures_on_request(sites, browser):
    hub, shop, _ = sites
    drawn = shop.get(SHAPES)
    shop.stop()
    configure(shop, CONSENT + '[membership]\nlink = "metered"')
    shop.start().wait_ready()
    assert shop.get(SHAPES) == drawn
    wait_for(lambda: hub.admin.post("/1/sources/door@shop/frame")["boxes"], 120, "frames", [shop])
    await browser.go(hub.json("ui")["url"] + "/streams/visitors:shop:door")
    await shows(browser, "renewed only on request")
    await shows(browser, "refreshed every 5 minutes")
    await browser.click("#events-earlier")
    await shows(browser, "Newest")
    await browser.click("main [href='#/label/@shop']")
    await shows(browser, "door@shop")
    await events_name(shop, {"hall"})


def test_withdrawn_consent_ends_the_access_and_deletes_the_snapshots(sites):
    hub, shop, _ = sites
    assert any(shop.state_dir.glob("streams/snapshots/*/*"))
    configure(shop, '[membership]\nlink = "metered"\n[remote_access]\nsites = ["boston"]\nsources = ["*"]')
    shop.cli("reload")
    with pytest.raises(AtollError, match="not consented"):
        hub.admin.post("/1/sources/door@shop/frame")
    wait_for(lambda: not any(shop.state_dir.glob("streams/snapshots/*/*")), 90, "no snapshots", [shop])


async def events_name(site, names):
    """Return when new events have named all these lines and zones."""
    async with aiohttp.request(
        "GET", f"http://{site.http}/v2/streams/visitors/events", raise_for_status=True
    ) as response:
        while names:
            line = await response.content.readline()
            assert line
            event = json.loads(line.partition(b"data: ")[2] or "{}")
            if "line" in event:
                assert event.keys() == MANUALS_EVENT.keys()
            names -= {event.get("line"), event.get("zone")}
