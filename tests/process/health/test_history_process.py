"""The histories of real sites have what a client sent, also after restarts and damage."""

import http.client
import json
import statistics
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from daemon_cluster import ROOT, Daemon, make_cluster, running, scratch, start_together, wait_for
from page_client import page_data
from released_sites import released_program

from agent.features.web_ui.daemon.page.history import OLDER

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

BODY = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]})


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    """A hub, a shop that accepts no calls and has the model, and a site of an earlier release."""
    with scratch() as folder:
        hub, shop, old = every = [Daemon(folder, name) for name in ("hub", "shop", "old")]
        make_cluster(every)
        seeds = f'[discovery]\nmdns = false\nseeds = ["{hub.host}:7411"]\n'
        shop.configure(f"{seeds}[network]\ninbound = false")
        old.configure(seeds)
        old.program = released_program(folder / "released")
        with running(*every):
            for site in every:
                site.start()
            wait_for(lambda: len(hub.alive()) == 3, 60, "all meet", every)
            wait_for(lambda: hub.wait_ready().cli("status", "shop"), 60, "the shop has a home", every)
            model = str(ROOT / "examples/double.onnx")
            hub.wait_ready().cli("model", "push", model, "--name", "double", "--version", "1", "--sites", "shop")
            yield every


def send(site: Daemon, model: str, body: str) -> tuple[int, float]:
    connection = http.client.HTTPConnection(site.http, timeout=60)
    began = time.monotonic()
    connection.request("POST", f"/v2/models/{model}/infer", body)
    status = connection.getresponse().status
    took_ms = 1000 * (time.monotonic() - began)
    connection.close()
    return status, took_ms


def history(site: Daemon, query: str) -> dict[str, Any]:
    def answered() -> dict[str, Any] | None:
        found = page_data(site, f"/data/history?{query}")
        return found if "curves" in found else None

    return wait_for(answered, 60, query, [site])


def test_the_curves_have_what_a_client_sent_until_the_sites_restarted(sites: list[Daemon]) -> None:
    hub, shop, _ = sites
    sent: list[tuple[int, float]] = []
    unknown = 1
    while (first := send(hub, "double", BODY))[0] == 404:  # until the gateway knows the model, they count for none
        unknown += 1
    sent.append(first)
    while sum(status == 200 for status, _ in sent) < 50:
        sent.append(send(hub, "double", BODY))
    sent += [send(hub, "double", "{}") for _ in range(5)]
    assert send(hub, "unknown", BODY)[0] == 404
    shop.stop()
    sent += [send(hub, "double", BODY) for _ in range(3)]
    hub.stop()
    start_together(hub, shop)
    wait_for(lambda: "old" in hub.alive(), 60, "old is back", sites)
    kinds = Counter(status // 100 for status, _ in sent)
    assert kinds[5] >= 3
    median_ms = statistics.median_high(took_ms for status, took_ms in sent if status == 200)
    for period in ("hour", "day", "month"):
        found = history(hub, f"period={period}&model=double")
        total = found["total"]
        assert (total["requests"], total["rejected"], total["failed"]) == (len(sent), kinds[4], kinds[5])
        assert 0 < total["p50_ms"] < 1.19 * median_ms
        assert found["missing"] == [{"name": "old", "why": OLDER}]
        assert found["by_site"][1]["received"] >= 50
    assert history(shop, "site=hub")["total"]["requests"] == len(sent) + unknown


def test_a_site_with_a_damaged_file_records_on_and_one_that_is_away_is_named(sites: list[Daemon]) -> None:
    hub, shop, _ = sites
    shop.stop()
    (hub.state_dir / "history.db").write_bytes(b"no database" * 999)
    wait_for(lambda: "shop" not in hub.alive(), 60, "shop is away", [hub])
    assert history(hub, "site=shop")["missing"][0]["why"].startswith("it is offline")
    wait_for(lambda: any(history(hub, "site=hub")["curves"]["memory_percent"]), 60, "a reading", [hub])
    assert history(hub, "site=hub")["total"]["requests"] == 0
    assert "history.db.damaged" in hub.log()
