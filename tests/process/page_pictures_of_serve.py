"""Makes the manual's pictures of a model's page and of an application, from a site of ``atoll serve``.

python tests/process/page_pictures_of_serve.py
"""

import asyncio
import json
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2]))

import aiohttp
from chromium import Chromium
from local_sites import User, new_user
from page_actions import DIALOG, begin, finish, tab_to
from page_checks import shows
from page_pictures import OUT, QUALITY, SIZE
from smollm import smollm

REQUESTS = 42


async def take_pictures(user: User, browser: Chromium) -> None:
    await browser.show(SIZE[0], 880)
    await browser.go(json.loads(user.atoll("ui", "--json").stdout)["url"] + "/applications")
    limits = {"requests_per_day": "50", "requests_per_minute": "600", "tokens_per_month": "10000"}
    await browser.until("!!document.querySelector('nav a')")
    await begin(browser, "#/applications", "Create an application", name="shop", models="smol", **limits)
    request = await browser.until(f"{DIALOG}.querySelector('.request-code')?.innerText")
    await finish(browser)
    for _ in range(REQUESTS):
        await asyncio.to_thread(user.shell, f"{request} --noproxy '*' --fail")
    await browser.click("[data-action=Refresh]")
    await shows(browser, f"{REQUESTS} of 50")
    await browser.until(f"document.querySelector('.tiles dd').innerText === '{REQUESTS}'")
    await browser.show(SIZE[0], 700)
    await browser.picture(OUT / "application.webp", "webp", QUALITY)

    await browser.show(SIZE[0], 880)
    await browser.run("location.hash = '#/models/smol'")
    await tab_to(browser, "#trial-question")
    await browser.press("What is the capital of France?", "Enter")
    await browser.until("!!document.querySelector('.turn.model:not([aria-busy])')")
    await browser.picture(OUT / "model.webp", "webp", QUALITY)


async def main() -> None:
    with new_user() as user:
        (folder := user.home / "SmolLM2-135M-Instruct").symlink_to(smollm())
        user.serve(folder, "--name", "smol")
        async with aiohttp.ClientSession() as http:
            browser = await Chromium.start(http, user.home / "profile")
            try:
                await take_pictures(user, browser)
            finally:
                await browser.close()


if __name__ == "__main__":
    asyncio.run(main())
