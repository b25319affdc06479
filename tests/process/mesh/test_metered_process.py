"""A metered shop pauses a download when its hours end, and loses neither chunks nor its traffic count in a kill."""

import os
import time

import onnx
import pytest
from daemon_cluster import admit, found, running, scratch, start_together, wait_for
from serving_models import echo_model

from agent.drivers.system.clock import wall_s

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]

MODEL_BYTES = 48_000_000
"""Compression halves them. The rest must take longer than the shop's hours, which end within 100 s."""
ALONE = "[discovery]\nmdns = false\n"


def received_bytes(site):
    return site.json("status")["traffic"]["received_bytes"]


def partial_bytes(site):
    return sum(path.stat().st_blocks * 512 for path in site.identity_dir.parent.glob("blobs/partial/*"))


def test_a_paused_download_and_the_traffic_count_survive_a_kill():
    with scratch() as folder:
        hub = found(folder, "hub", extra=f"{ALONE}[serving]\nblob_bytes_per_s = 200_000\n")
        seeds = f'{ALONE}seeds = ["{hub.host}:7411"]\n'
        shop = admit(hub, "shop", extra=seeds)
        model = onnx.load(file := echo_model(folder / "echo.onnx", ["UINT8"]))
        model.doc_string = os.urandom(MODEL_BYTES // 2).hex()
        onnx.save(model, file)
        with running(hub, shop):
            start_together(hub)
            hub.cli("model", "push", str(file), "--name", "echo", "--no-check", "--sites", "hub,shop", "--no-wait")
            hours = "-".join(time.strftime("%H:%M", time.localtime(wall_s() + at_s)) for at_s in (-3600, 100))
            shop.configure(f'{seeds}[membership]\nlink = "metered"\ntransfers = "{hours}"\nmonthly_allowance_mb = 1\n')
            shop.start().wait_ready()
            wait_for(lambda: f"waits for {hours}" in str(shop.model("echo", "1")), 130, "it pauses", [shop])
            counted, fetched = received_bytes(shop), partial_bytes(shop)
            assert 1_000_000 < fetched < MODEL_BYTES
            time.sleep(6)  # the count is written every second, and the hub could send over 1 MB
            assert partial_bytes(shop) < fetched + 600_000

            shop.kill()
            hub.configure(ALONE)
            hub.cli("reload")
            shop.start().wait_ready()
            assert received_bytes(shop) > counted - 20_000
            assert partial_bytes(shop) >= fetched
            assert "monthly traffic allowance" in str(shop.json("status"))

            wait_for(lambda: shop.cli("model", "load", "echo"), 60, "it resumes", [shop])
            assert partial_bytes(shop) == 0
