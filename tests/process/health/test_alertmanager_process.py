"""Prometheus' Alertmanager takes a site's alerts, gets them again after it has lost them, and resolves them."""

import asyncio
import base64
import json
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
from daemon_cluster import ROOT, new_address, wait_for

from agent.config.read import parse
from agent.drivers.database.store import Store
from agent.features.alerts.daemon import alerting
from agent.features.alerts.logic import alerts
from tests.unit.features.alerts.daemon.test_alerting import DISK, IDS, Mesh

pytestmark = pytest.mark.process
PROGRAM = "prometheus-alertmanager"
UNPACKED = ROOT / ".cache/alertmanager/usr"
IN_PLACE = 'mount --bind "$1/share" /usr/share; shift; exec "$@"'
"""Debian's build needs its templates where the package would install them."""
HASH = "$2b$04$BSnpvgvDbZZBI8f/6kzPxeldVUg.8jjffnEJ4vwt9df3VqDZTRyx."
"""bcrypt of ``secret``."""


@contextmanager
def alertmanager(folder: Path, address: str) -> Iterator[None]:
    program: list[str | Path] = [PROGRAM]
    if not shutil.which(PROGRAM):
        assert UNPACKED.exists(), "make test-system fetches it from Debian's package"
        private = ["unshare", "--map-root-user", "--mount", "sh", "-euc", IN_PLACE, "sh"]
        program = [*private, UNPACKED, UNPACKED / "bin" / PROGRAM]
    (folder / "am.yaml").write_text("route: {receiver: nobody}\nreceivers: [{name: nobody}]\n")
    (folder / "web.yaml").write_text(f"basic_auth_users: {{atoll: '{HASH}'}}\n")
    words = [
        *program,
        "--config.file=am.yaml",
        "--web.config.file=web.yaml",
        "--storage.path=data",
        f"--web.listen-address={address}",
        "--cluster.listen-address=",
    ]
    with subprocess.Popen(words, cwd=folder) as process:
        try:
            wait_for(lambda: firing(address) is not None)
            yield
        finally:
            process.kill()


def firing(address: str) -> dict[str, Any]:
    """Labels of the active alerts, by their summaries."""
    headers = {"Authorization": f"Basic {base64.b64encode(b'atoll:secret').decode()}"}
    with urlopen(Request(f"http://{address}/api/v2/alerts", headers=headers), timeout=60) as answer:
        return {alert["annotations"]["summary"]: alert["labels"] for alert in json.load(answer)}


async def test_alerts_fire_are_repeated_and_are_resolved(tmp_path: Path, monkeypatch) -> None:
    for module, name in ((alerting, "EVERY_S"), (alerting, "REPEAT_S"), (alerts, "SETTLE_S")):
        monkeypatch.setattr(module, name, 0.5)
    address, password = f"{new_address()}:9093", tmp_path / "password"
    settings = parse(
        f'[alerts]\nafter_s = 0\n[alerts.receivers.am]\nformat = "alertmanager"\nurl = "http://{address}"\n'
        f'user = "atoll"\nkey_file = "{password}"'
    ).alerts
    mesh, wrong = Mesh("berlin"), [DISK, alerts.gone(IDS["oslo"], "oslo")]
    both = {"berlin: the disk fills up", "site oslo does not respond"}

    async def causes() -> list[alerts.Cause]:
        return wrong

    async def until_firing(summaries: set[str]) -> None:
        await asyncio.to_thread(wait_for, lambda: set(firing(address)) == summaries, 60)

    store = await Store.open(tmp_path / "atoll.db")
    site = alerting.Alerting(settings, mesh.site("berlin"), store, mesh.questions("berlin"), causes)
    password.write_text("secret\n")
    with alertmanager(tmp_path, address):
        running = asyncio.create_task(site.run())
        await until_firing(both)
        labels = firing(address)
        assert labels["berlin: the disk fills up"] == {
            "alertname": "Atoll",
            "cluster": site._cluster,
            "site": "berlin",
            "cause": "disk",
            "severity": "warning",
        }
        assert "site" not in labels["site oslo does not respond"], "any site may resolve it"
        while site._outbox.waiting:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    with alertmanager(tmp_path, address):  # it keeps alerts in memory only
        await until_firing(both)
        wrong.remove(DISK)
        await until_firing({"site oslo does not respond"})
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        assert (await site.test())[0]["is_delivered"]
        assert firing(address)["berlin: a test; alerts get through"]["severity"] == "info"
        password.write_text("wrong")
        assert "the receiver am responds with 401" in (await site.test())[0]["problem"]
    await store.close()
