"""A real site notices that its new version finds no fraud, and it and another site show that."""

import json
import urllib.request

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import that_met, wait_for
from page_checks import AXE, check_layout, shows
from streams.stream_sites import push_code, table

from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.sampling import DAY_S
from tests.unit.features.learning.workers.test_quality_watch import Rig

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

BLIND = """
def answer(x: float) -> dict:
    return {"label": "ok", "score": 0.9}
"""


def post(site, route, body):
    with urllib.request.urlopen(f"http://{site.http}/v2/models/m/{route}", json.dumps(body).encode()) as response:
        return response.headers["Atoll-Request-Id"]


@pytest.fixture(scope="module")
def sites():
    code = table("serving.code", allowed="signers", processes=1)
    with that_met({"shop": "DE", "hub": "DE"}, lambda site: site.configure(code)) as (shop, hub):
        past = Rig(shop.state_dir / "samples/d", wall_s() // DAY_S - 20)
        past.store.set_fact("model", {"task": "class", "has_pictures": False})
        for day in range(20):
            pairs = [("ok", "ok")] * 20 + [("fraud", "fraud")] * 9 + [("ok", "fraud")] * (day % 3)
            past.add(day, pairs, str(1 + day // 7))
            past.answer(day, [answer for answer, _ in pairs])
        past.look(20)
        past.store.close()
        shop.configure(code + table("datasets.d", collect="m", classes=["ok", "fraud"]))
        shop.cli("reload")
        push_code(shop, "m", BLIND, "--version", "4", "--no-check")
        wait_for(lambda: shop.model("m", "4")["state"] == "ready", 120, "the model", [shop])
        wait_for(lambda: shop.get("/1/own-learning")["datasets"][0]["quality"]["versions"], 60, "figures", [shop])
        yield shop, hub


def test_a_fall_of_recall_becomes_a_finding_and_the_command_names_the_class(sites):
    shop, hub = sites
    assert "has become worse" not in json.dumps(shop.get("/1/status"))
    for number in range(60):
        post(shop, "feedback", {"id": post(shop, "ask", {"x": number}), "label": "ok" if number % 3 else "fraud"})
    wait_for(lambda: "recall of fraud went from 0.905 to 0" in shop.cli("learning", "status").stdout, 60, of=sites)
    wait_for(lambda: "has become worse" in json.dumps(shop.get("/1/status")), 60, "the finding", sites)
    (row,) = hub.json("learning", "status", "--fleet")["datasets"]
    assert row["quality"]["versions"][0].items() >= {"version": "4", "value": 0.5}.items()
    assert "fraud" not in json.dumps(row)


async def test_the_web_ui_shows_the_fall_at_both_sites(sites, tmp_path):
    AXE["main"]()
    async with aiohttp.ClientSession() as http:
        browser = await Chromium.start(http, tmp_path)
        try:
            for site, name, width in zip(sites, ("fraud", "class #1"), (1280, 390), strict=True):
                await browser.show(width, 1900)
                await browser.go(site.json("ui")["url"])
                await browser.until("!!document.querySelector(`nav [href='#/learning']`)")
                await browser.run(f"{AXE['OUT'].read_text()}; location.hash = '#/learning'")
                await shows(browser, "balanced accuracy 0.5")
                await check_layout(browser, tmp_path / f"all-{site.name}.png")
                await browser.click("tbody tr:has(.badge.bad) button")
                await shows(browser, f"The recall of {name} went from")
                await browser.until("document.querySelectorAll('.plot path.series').length == 5")
                await check_layout(browser, tmp_path / f"one-{site.name}.png")
            assert browser.errors == []
        finally:
            await browser.close()
