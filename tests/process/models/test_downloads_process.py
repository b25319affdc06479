"""The hub shows the download of a shop that accepts no calls, and of one that waits for its hours."""

import re
import time
from dataclasses import replace

import aiohttp
import pytest
from chromium import Chromium
from daemon_cluster import admit, found, patient, running, scratch, start_together, wait_for
from large_transfers import write_large_model
from serving_site import MAGIKA

from agent.cli.models.formats.registry import read_push_options
from agent.cli.models.push import push_model
from agent.cli.parser import parse
from agent.cli.shared.caller import command_caller
from agent.drivers.system.clock import wall_s

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


async def test_the_progress_of_each_site_is_shown_in_the_terminal_and_the_web_ui(tmp_path) -> None:
    hours = time.strftime("%H:00-%H:30", time.localtime(wall_s() + 3 * 3600))
    with scratch() as folder:
        hub = found(folder, "hub")
        hub.configure("[serving]\nblob_bytes_per_s = 100_000")
        shop = admit(hub, "shop", extra="[network]\ninbound = false")
        van = admit(hub, "van", extra=f'[membership]\nlink = "metered"\ntransfers = "{hours}"')

        def fetched() -> dict:
            rows = hub.json("model", "status", "types")["sites"]
            return {row["site"]: row["download"] and row["download"]["bytes"] for row in rows}

        with running(hub, shop, van):
            start_together(hub, shop, van)
            push = "model", "push", str(MAGIKA), "--name", "types", "--version", "1", "--everywhere"
            hub.cli(*push, "--no-wait")
            wait_for(lambda: 0 < fetched()["shop"] < MAGIKA.stat().st_size, 60, "a part has arrived", [hub, shop])
            wait_for(lambda: fetched()["van"] == 0, 60, "the van waits", [hub, van])
            waited = hub.cli(*push, "--timeout", "5", "--allow-paused", ok=False).stderr
            assert "is not ready everywhere after" in waited  # the shop is slow, not paused
            assert re.search(rf"van has 0 B of .* paused until its hours {hours}", waited)
            async with aiohttp.ClientSession() as http:
                browser = await Chromium.start(http, tmp_path)
                try:
                    await browser.show(1280, 800)
                    await browser.go(hub.admin.post("/1/page")["url"])
                    await browser.until("!!document.querySelector('nav a')")
                    await browser.run("location.hash = '#/models/types'")
                    await browser.until(f"document.querySelector('.downloads').innerText.includes('{hours}')")
                    hub.configure()
                    hub.cli("reload")
                    ended = hub.cli(*push, "--timeout", "1h", ok=False)
                    assert (ended.returncode, "at van begin only after" in ended.stderr) == (1, True)
                    allowed = hub.json(*push, "--allow-paused")
                    assert (allowed["ready"], allowed["paused"]) == (False, ["van"])
                    van.cli("model", "load", "types:1")
                    wait_for(lambda: fetched() == dict.fromkeys(("hub", "shop", "van")), 60, "all have it", [shop, van])
                    await browser.until("document.querySelector('.downloads').hidden")
                finally:
                    await browser.close()


def test_commands_wait_while_bytes_flow_and_say_what_limits_them(tmp_path, capsys) -> None:
    model = write_large_model(tmp_path / "table", 24)
    with scratch() as folder:
        hub = found(folder, "hub")
        hub.configure("[serving]\nblob_bytes_per_s = 1_000_000")
        shop = admit(hub, "shop")
        with running(hub, shop):
            start_together(hub, shop)
            words = ["model", "push", str(model), "--name", "table", "--version", "1", "--everywhere"]
            hard = hub.cli(*words, "--timeout", "8", ok=False)
            assert (hard.returncode, "is not ready everywhere after 8 s\n" in hard.stderr) == (1, True)
            assert re.search(r"table:1 fetching .* of 24.0 MiB .*iB/s, \d+ s left", shop.cli("status").stdout)
            (download,) = [row["download"] for row in hub.json("model", "status")["sites"] if row["download"]]
            assert 0 < download["bytes"] < download["total_bytes"]

            args = parse([*words, "--config", str(hub.config)])
            options = replace(read_push_options(args), patience=patient(7))
            assert sorted(push_model(options, command_caller(args)).served.ready) == ["hub", "shop"]
            limited = r"shop has .* of 24.0 MiB .* s left, limited by serving.blob_bytes_per_s at hub"
            assert re.search(limited, capsys.readouterr().err)
