"""What browser tests look at in a page, and in the record of who has seen it."""

import json
import runpy

from daemon_cluster import ROOT

AXE = runpy.run_path(str(ROOT / "packaging/fetch_axe.py"))


async def status_of(browser, path, body=None):
    post = {"method": "POST", "headers": {"Content-Type": "application/json"}, "body": json.dumps(body)}
    return await browser.run(f"fetch('{path}', {json.dumps({} if body is None else post)}).then((got) => got.status)")


async def texts(browser, selector):
    return await browser.run(
        f"[...document.querySelectorAll({json.dumps(selector)})].map((found) => found.textContent)"
    )


def accesses(site):
    return {(row["action"], row["dataset"]): row for row in site.json("audit", "report")["access"]}


async def shows(browser, text):
    await browser.until(f"document.body.innerText.includes({json.dumps(text)})")


async def check_layout(browser, file):
    await browser.run("document.querySelector('#messages').replaceChildren()")
    await browser.picture(file)
    if not await browser.run("'axe' in window"):
        await browser.run(f"{AXE['OUT'].read_text()}; 0")
    found = await browser.run("axe.run({resultTypes: ['violations']}).then((found) => found.violations)")
    assert not found, [(rule["id"], rule["nodes"][0]["html"], rule["nodes"][0]["failureSummary"]) for rule in found]
    assert await browser.run("document.documentElement.scrollWidth <= document.documentElement.clientWidth")
