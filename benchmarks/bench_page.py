"""The web UI (``atoll ui``) in headless Chromium: with 200 simulated sites and 1,000 models, and with 5,000 members.

Run: make bench-page

The figures are CPU time of the page's main thread: scripts, styles and layout, without painting, which the GPU
does. A screen shows a new frame every 17 ms, and people notice a pause of 50 ms. The displayed values change at most
once a second. The 5,000 members are records in a real site machine; what the daemon computes of them is CPU time of the
control process.
"""

import asyncio
import gc
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import aiohttp
import harness  # noqa: F401 - sets the import path
import orjson
from chromium import FRAMES, Chromium
from large_fleet import LargeFleet
from report import Row, publish, row
from simulated_page import SimulatedPage

from agent.cli.shared.output import ROWS_MAX
from agent.daemon.api.site_listing import SiteFilter
from agent.features.web_ui.daemon.page.sites import SiteReports

RUNS = 5
MEMBERS = 5000
ZOOMS = 60
ZOOM = f"""new Promise((resolve) => {{
  let count = 0;
  const zoom = () => {{
    if (++count > {ZOOMS}) return resolve();
    const deltaY = count <= {ZOOMS // 2} ? -40 : 40;
    document.querySelector(".plane").dispatchEvent(new WheelEvent("wheel", {{ deltaY, clientX: 500, clientY: 400, cancelable: true }}));
    requestAnimationFrame(zoom);
  }};
  zoom();
}})"""  # noqa: E501 - embedded source keeps its own lines
VIEWS = (
    ("map", "sites", "map", ".mark[transform]"),
    ("latency graph", "sites", "latency", ".mark[transform]"),
    ("table of sites", "sites", "table", ".site-picture td"),
    ("models", "models", "", ".models-table td"),
)
"""Title, address, picture of sites, and what is there once it is drawn."""


async def main() -> None:
    """Measure and publish."""
    with tempfile.TemporaryDirectory() as folder:
        async with aiohttp.ClientSession() as http:
            browser = await Chromium.start(http, Path(folder))
            page = await SimulatedPage.start(browser, Path(folder))
            try:
                rows = await _measure(browser, page)
                large = await _measure_large(browser, page)
            finally:
                await browser.close()
                await page.close()
    publish("page", {"": rows, "5,000 members": large})


async def _measure(browser: Chromium, page: SimulatedPage) -> list[Row]:
    page.views.add_models(1000)
    await browser.show(1280, 800)
    await browser.call("Performance.enable", timeDomain="threadTicks")
    rows = []
    for title, view, picture, sign in VIEWS:
        await browser.go("about:blank")
        await page.open(view, picture)
        await browser.until(f"!!document.querySelector('{sign}')")
        await browser.run(FRAMES)

        async def change() -> None:
            page.sites.change_loads()
            page.views.minute += 1
            await asyncio.sleep(2.5)  # the server notices it within two seconds
            await browser.run(FRAMES)

        if sign.startswith(".mark"):
            runs = await _busy_ms(browser, lambda: browser.run(ZOOM))
            rows.append(row(f"{title}: a frame while zooming", [run / ZOOMS for run in runs], "ms", 17))
        rows.append(row(f"{title}: all figures change", await _busy_ms(browser, change), "ms", 50))
    return rows


async def _measure_large(browser: Chromium, page: SimulatedPage) -> list[Row]:
    fleet, reports = LargeFleet(MEMBERS), SiteReports(lambda _: asyncio.sleep(0, {}))
    gc.freeze()  # as the daemon does after its start
    views, rows = fleet.views(reports), []
    for title, compute in (
        ("sites", views.sites),
        ("`atoll members`", lambda: fleet.members.summary(SiteFilter(), ROWS_MAX)),
        ("`atoll members --json`", fleet.members.members),
        ("`atoll model list`, 20 models at each site", fleet.models.models),
        ("`atoll rollout status`", lambda: fleet.rollouts.rollouts("")),
        ("`atoll upgrade status`", fleet.upgrade.upgrade),
    ):
        runs = []
        for _ in range(RUNS):
            began_s, size = time.thread_time(), len(orjson.dumps(compute()))
            runs.append(1000 * (time.thread_time() - began_s))
        rows += [row(f"{title}: computed", runs, "ms"), row(f"{title}: sent", [size / 1000], "kB")]
    await reports.close()
    await page.show_fleet(fleet)
    for title, view, picture, sign in (*VIEWS, ("upgrades", "upgrades", "", "td")):
        await browser.go("about:blank")
        await page.open(view, picture)
        await browser.until(f"!!document.querySelector('{sign}')")
        runs = await _busy_ms(browser, lambda: asyncio.sleep(1.0))
        rows.append(row(f"{title}: a second in the browser while reports arrive", runs, "ms", 50))
    return rows


async def _busy_ms(browser: Chromium, action: Callable[[], Awaitable[object]]) -> list[float]:
    async def so_far_ms() -> float:
        figures = (await browser.call("Performance.getMetrics"))["metrics"]
        return 1000 * next(figure["value"] for figure in figures if figure["name"] == "TaskDuration")

    runs = []
    for _ in range(RUNS):
        before_ms = await so_far_ms()
        await action()
        runs.append(await so_far_ms() - before_ms)
    return runs


if __name__ == "__main__":
    asyncio.run(main())
