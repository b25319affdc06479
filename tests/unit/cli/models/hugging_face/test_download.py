"""Hugging Face's client fetches a model by its name, and its errors are explained."""

import json
import os
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import constants

from agent.cli.models.hugging_face.download import downloaded
from agent.foundation.errors import AtollError, UsageError

pytestmark = pytest.mark.slow

MODEL, FILE = "hf:Xenova/all-MiniLM-L6-v2", "onnx/model_quantized.onnx"


@pytest.mark.system
def test_the_source_of_a_download_names_the_same_file_again() -> None:
    with downloaded(f"{MODEL}/{FILE}") as first, downloaded(first.source) as second:
        assert first.source == second.source != f"{MODEL}/{FILE}"
        assert first.path.read_bytes() == second.path.read_bytes()
        assert [*first.path.parents[1].rglob("*.*")] == [first.path]
    assert not first.path.exists()
    told = f"there is no {MODEL}@main/other.onnx; it has onnx/model"
    with pytest.raises(UsageError, match=told), downloaded(f"{MODEL}@main/other.onnx"):
        pass


@pytest.mark.parametrize("reference", ["hf:", "hf:gpt2", "hf:../x", "hf:a/b@"])
def test_a_wrong_name_is_shown_the_form(reference: str) -> None:
    with pytest.raises(UsageError, match="hf:OWNER/NAME"), downloaded(reference):
        pass


@pytest.mark.parametrize(
    ("status", "code", "told"),
    [
        (401, "RepoNotFound", "does not exist, or is private .*HF_TOKEN"),
        (403, "GatedRepo", "it is gated; .*HF_TOKEN"),
        (404, "RevisionNotFound", "no such branch, tag or commit"),
        (400, "", "cannot be downloaded"),
    ],
)
def test_a_refusal_of_the_hub_is_explained(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, status: int, code: str, told: str
) -> None:
    asked = []

    class Hub(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path.partition("?")[0])
            self.send_response(status)
            self.send_header("X-Error-Code", code)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Hub) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        with pytest.raises(AtollError, match=told), downloaded("hf:a/b@refs/pr/3/m.gguf"):
            pass
        hub.shutdown()
    assert "/api/models/a/b/revision/refs%2Fpr%2F3" in asked


def test_a_download_sends_no_telemetry_and_leaves_the_process_as_it_was(monkeypatch, tmp_path) -> None:
    agents = []

    class Hub(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            agents.append(self.headers["User-Agent"])
            self.send_error(404)

    monkeypatch.delenv("HF_HUB_DISABLE_TELEMETRY", raising=False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", False)
    with HTTPServer(("127.0.0.1", 0), Hub) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        with pytest.raises(AtollError), downloaded("hf:a/b"):
            pass
        hub.shutdown()
    assert agents
    assert not any("torch/" in agent for agent in agents)
    assert "HF_HUB_DISABLE_TELEMETRY" not in os.environ
    assert not constants.HF_HUB_DISABLE_TELEMETRY


@pytest.mark.parametrize(
    ("part_bytes", "refusal"),
    [(2 * 10**11, r"hf:a/b/m-00002-of-00002\.gguf is too large"), (10**10, "hf:a/b does not fit on the disk")],
)
def test_no_part_is_downloaded_if_they_are_too_large(monkeypatch, tmp_path, part_bytes, refusal) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=25 * 10**9))
    asked = []

    class Hub(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            asked.append(self.path)
            files = [{"rfilename": f"m-0000{at}-of-00002.gguf", "size": at * part_bytes} for at in (1, 2)]
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps({"id": "a/b", "sha": "c" * 40, "siblings": files}).encode())

    with HTTPServer(("127.0.0.1", 0), Hub) as hub:
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        monkeypatch.setattr(constants, "ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        with pytest.raises(AtollError, match=refusal), downloaded("hf:a/b"):
            pass
        hub.shutdown()
    assert "/api/models/a/b?blobs=true" in [name.lower() for name in asked]
