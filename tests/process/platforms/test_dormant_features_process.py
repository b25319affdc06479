"""A site loads a feature when it first needs it, and nobody can tell from outside whether it has."""

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatchcase
from typing import get_args

import httpx
import pytest
from daemon_cluster import ROOT, admit, found, running, scratch, start_together, wait_for
from idle_modules import ALWAYS_LOADED, list_unexpected

from agent.config.holding_kinds import Operation

pytestmark = pytest.mark.process

AGENT = ("env", f"PYTHONPATH={ROOT}", sys.executable, str(ROOT / "tests/process/reporting_agent.py"))


def list_awake(site):
    return set(site.get("/test/loaded")["awake"])


def observe(site):
    """Return all that an operator sees of a site's features without using one. Figures that change are left out."""
    status = site.get("/1/status")
    checks = site.get("/1/doctor")["checks"]
    metrics = httpx.get(f"http://{site.http}/metrics").text
    return {
        "keys": list(status),
        "reasons": status["reasons"],
        "processes": [process["name"] for process in status["processes"]],
        "checks": [re.sub(r"[\d.]+", "0", str(check)) for check in checks],
        "metrics": [line for line in metrics.splitlines() if line.startswith("#")],
        "holdings": [site.get("/1/holdings", operation=operation) for operation in get_args(Operation)],
    }


@pytest.fixture
def hub():
    with scratch() as folder:
        site = found(folder, "hub")
        site.program = AGENT
        with running(site):
            yield site
        assert "Traceback" not in site.log()


def test_an_idle_site_loads_only_what_it_uses_and_looks_the_same_with_all_loaded(hub):
    hub.start().wait_ready()
    hub.cli("model", "push", str(ROOT / "examples/double.onnx"), "--name", "double", "--version", "1")
    hub.cli("infer", "double", "x=[[1, 2]]")
    hub.cli("reload")
    wait_for(lambda: "atoll_drift_level" in str(observe(hub)["metrics"]), of=[hub])
    dormant = observe(hub)

    loaded = hub.get("/test/loaded")
    assert loaded["awake"] == []
    assert list_unexpected(loaded) == []
    assert [pattern for pattern in ALWAYS_LOADED if not any(fnmatchcase(n, pattern) for n in loaded["modules"])] == []

    # A feature refuses to wake if it has other routes, views, questions, documents or holdings than it has declared.
    for name, calls in hub.admin.post("/test/wake", {}).items():
        assert calls["taken"] == calls["declared"], name
    assert observe(hub) == dormant
    assert hub.stop()[0] == 0


def test_routes_settings_and_documents_wake_their_features(hub):
    hub.start().wait_ready()
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(hub.get, ["/1/limits"] * 4))
    assert answers == [{"applications": []}] * 4
    assert list_awake(hub) == {"wire_limits"}

    hub.configure("[erasure]\nadmins = true")
    hub.cli("reload")
    assert list_awake(hub) == {"wire_limits", "wire_erasures", "wire_learning"}

    resources = hub.folder / "resources.toml"
    resources.write_text(
        '[settings.all.alerts]\nmail_server = "127.0.0.1:9"\n'
        'mail_to = ["ops@example.org"]\nmail_from = "atoll@example.org"\n[settings.all.rollout]\nobserve_s = 1\n'
    )
    hub.configure('[erasure]\nadmins = true\nexcept_datasets = ["staff"]\n[fleet]\ndelegate = ["alerts"]')
    hub.cli("reload")
    hub.cli("apply", str(resources), "--yes")
    assert "wire_fleet_settings" in list_awake(hub)
    wait_for(lambda: "wire_alerts" in list_awake(hub), what="the fleet's settings wake the alerts", of=[hub])
    # The file is the reloaded one, and not that of the start.
    assert any("staff" in reason for reason in hub.get("/1/status")["reasons"])

    hub.stop()
    (hub.state_dir / "streams").mkdir()
    hub.start().wait_ready()
    assert list_awake(hub) == {"wire_streams", "wire_learning", "wire_erasures", "wire_fleet_settings", "wire_alerts"}


def test_other_sites_wake_a_feature_only_when_they_need_it(hub):
    shop = admit(hub, "shop")
    with running(shop):
        start_together(hub, shop)
        observe(hub)
        observe(shop)
        assert list_awake(hub) == set()

        assert {row["name"] for row in shop.get("/1/backups/fleet")["sites"]} == {"hub", "shop"}  # a question
        assert list_awake(hub) == {"wire_backups"}

        shop.configure('[erasure]\nadmins = true\n[alerts]\nwebhook = "http://127.0.0.1:9/alerts"')
        shop.cli("reload")
        wait_for(lambda: "wire_erasures" in list_awake(hub), what="shop calls for the orders", of=[hub, shop])
        wait_for(lambda: "the site shop, which tells" in str(hub.get("/1/doctor")), of=[hub, shop])
