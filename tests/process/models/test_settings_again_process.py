"""A running gateway and running workers are sent their settings again."""

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from serving_site import Peer, found, open_site, times_model

from agent.daemon.models.worker_plan import find_worker
from agent.drivers.processes.blocking_channel import BlockingChannel, pair
from agent.logic.distribution.manifest import digest_of_data
from agent.wire.gateway_control_messages import TO_GATEWAY
from agent.wire.model_kinds import ONNX, UPSTREAM
from agent.wire.worker_messages import TO_WORKER, LivenessCheck, LoadModel, ModelLoaded, ModelRefused, ModelUnreadable
from agent.wire.worker_settings import OnnxSettings, UpstreamSettings
from tests.unit.drivers.small_model_server import SmallModelServer

pytestmark = pytest.mark.process
QUESTION = {"inputs": [{"name": "x", "shape": [1], "datatype": "FP32", "data": [1.0]}]}


def test_the_gateway_applies_what_can_change_and_keeps_the_rest(tmp_path: Path) -> None:
    with open_site(found(tmp_path / "identity"), tmp_path / "blobs") as site:
        site.start_worker()
        site.serve("double", times_model(tmp_path, 2))
        limits = replace(site.settings.limits, server_name="other", request_bytes_max=1)
        site.configure(limits=limits, http_port=1)
        assert json.loads(site.get("/v2")[2])["name"] == "other"
        assert site.infer("double", QUESTION)[0] == 200
        site.configure()
        assert json.loads(site.get("/v2")[2])["name"] == "atoll"


def test_a_worker_lets_sessions_go_once_it_has_less_memory_for_them(tmp_path: Path) -> None:
    with open_site(found(tmp_path / "identity"), tmp_path / "blobs") as site:
        site.start_worker()
        first = times_model(tmp_path, 2)
        site.serve("double", first)
        site.serve("triple", times_model(tmp_path, 3))
        first.write_bytes(b"damaged")  # noticed only if the session has to be made again
        assert site.infer("double", QUESTION)[0] == 200
        site.worker.channel.send(TO_WORKER.pack(OnnxSettings(sessions_bytes=1)))
        site.serve("fourfold", times_model(tmp_path, 4))
        assert site.infer("double", QUESTION)[0] != 200
        site.worker.next(ModelUnreadable)


def test_the_worker_of_an_upstream_follows_it_to_another_address(tmp_path: Path) -> None:
    (file := tmp_path / "model").write_bytes(b"big/llama")
    load = LoadModel(bytes(8), "llama", "1", "berlin", digest_of_data(b"big/llama"), ())
    with SmallModelServer("qwen") as old, SmallModelServer("llama") as new, file.open() as model:
        worker = Peer(find_worker(UPSTREAM), UpstreamSettings(old.url))
        try:
            worker.channel.send(TO_WORKER.pack(load), [model.fileno()])
            assert "it has qwen" in worker.next(ModelRefused).reason
            worker.channel.send(TO_WORKER.pack(UpstreamSettings(new.url)))
            worker.next(ModelLoaded)
        finally:
            worker.close()


@pytest.mark.parametrize(("module", "union"), [("agent.gateway", TO_GATEWAY), (ONNX.worker, TO_WORKER)])
def test_a_process_that_gets_anything_else_first_ends_and_says_so(module, union) -> None:
    ours, theirs = pair()
    with ours, theirs:
        BlockingChannel(ours).send(union.pack(LivenessCheck()))
        done = subprocess.run(
            [sys.executable, "-m", module, "--channel-fd", str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
    assert done.returncode == 1
    assert "the first message is LivenessCheck" in done.stderr
