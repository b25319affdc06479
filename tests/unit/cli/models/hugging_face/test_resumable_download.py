"""An interrupted download resumes, and ends in the cache of Hugging Face's client."""

import hashlib
import json
import random
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest
from huggingface_hub import constants

from agent.cli.models.hugging_face import resumable_download
from agent.cli.models.hugging_face.download import downloaded
from agent.foundation.errors import AtollError

pytestmark = [pytest.mark.slow, pytest.mark.system]

CONTENT = random.Random(1).randbytes(250_000)
SHA256, COMMIT = hashlib.sha256(CONTENT).hexdigest(), "c" * 40


class Hub(BaseHTTPRequestHandler):
    """Redirects to a second server for the bytes, as the real one does."""

    def log_message(self, *_) -> None:
        pass

    def reply(self, status, headers, body=b"") -> None:
        self.send_response(status)
        for name, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        state = self.server.state
        about = {"X-Repo-Commit": COMMIT, "X-Linked-Etag": state.etag, "X-Linked-Size": len(CONTENT)}
        self.reply(302, about | {"Location": f"{state.store}/blob"})

    def do_GET(self) -> None:
        if self.path == "/blob":
            self.send_blob(self.server.state)
        elif "/resolve/" in self.path:
            self.server.state.hub_tokens.add(self.headers["Authorization"])
            self.do_HEAD()
        else:
            lfs = {"sha256": SHA256, "size": len(CONTENT), "pointerSize": 130}
            files = [
                {"rfilename": "m.gguf", "size": len(CONTENT), "lfs": lfs if self.server.state.lists_hash else None}
            ]
            self.reply(200, {}, json.dumps({"id": "a/b", "sha": COMMIT, "siblings": files}).encode())

    def send_blob(self, state) -> None:
        state.store_tokens.add(self.headers["Authorization"])
        status, headers, body = 200, {}, CONTENT
        if self.headers["Range"] and state.ranges == "refused":
            status, body = 400, b""
        elif self.headers["Range"] and state.ranges == "served":
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            status, body = 206, CONTENT[first : last + 1]
            headers = {"Content-Range": f"bytes {first}-{last}/{len(CONTENT)}"}
        sent = body[: min(state.allowed - state.sent, state.each)]
        state.sent += len(sent)
        self.reply(status, headers | {"Content-Length": len(body)}, sent)


@pytest.fixture
def hub(monkeypatch, tmp_path):
    state = SimpleNamespace(sent=0, allowed=10**9, each=10**9, ranges="served", etag=SHA256, lists_hash=True)
    state.hub_tokens, state.store_tokens = set(), set()
    state.part = tmp_path / "models--a--b" / "blobs" / f"{SHA256}.incomplete"
    with ExitStack() as stack:
        urls = []
        for host in ("127.0.0.1", "127.0.0.2"):
            server = stack.enter_context(HTTPServer((host, 0), Hub))
            server.state = state
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
            urls.append(f"http://{host}:{server.server_port}")
        state.store = urls[1]
        monkeypatch.setenv("HF_TOKEN", "hf_test")
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, urls[0])
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", urls[0])
        assert huggingface_hub.hf_hub_url("a/b", "m.gguf").startswith(urls[0])
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path))
        monkeypatch.setattr(constants, "HF_XET_HIGH_PERFORMANCE", False)
        monkeypatch.setattr(resumable_download, "RESUMED_BYTES_MIN", 1000)
        monkeypatch.setattr(resumable_download, "RANGE_BYTES", 100_000)
        monkeypatch.setattr(resumable_download, "PAUSES_S", (0, 0))
        yield state


def fetch() -> bytes:
    with downloaded("hf:a/b/m.gguf") as found:
        return found.path.read_bytes()


def interrupt(hub) -> None:
    hub.allowed = 130_000
    with pytest.raises(AtollError, match=r"cannot be downloaded.*resumes"):
        fetch()
    hub.allowed = 10**9


@pytest.mark.parametrize("lists_hash", [True, False])
def test_no_byte_is_sent_twice_and_the_client_finds_the_file(hub, lists_hash) -> None:
    hub.lists_hash = lists_hash
    interrupt(hub)
    assert fetch() == fetch() == CONTENT
    assert hub.sent == len(CONTENT)
    cached = huggingface_hub.hf_hub_download("a/b", "m.gguf", revision=COMMIT, local_files_only=True)
    assert Path(cached).read_bytes() == CONTENT
    assert [path.name for path in hub.part.parent.iterdir()] == [SHA256]
    assert (hub.hub_tokens, hub.store_tokens) == ({"Bearer hf_test"}, {None})


def test_ctrl_c_keeps_what_has_arrived(hub, monkeypatch) -> None:
    def update(_bar, count) -> None:
        if count:
            raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(huggingface_hub.utils.tqdm, "update", update)
        with pytest.raises(KeyboardInterrupt):
            fetch()
    kept, hub.sent = hub.part.stat().st_size, 0
    assert fetch() == CONTENT
    assert 0 < kept == len(CONTENT) - hub.sent


def test_a_connection_that_keeps_breaking_is_resumed_at_once(hub) -> None:
    hub.each = 30_000
    assert fetch() == CONTENT
    assert hub.sent == len(CONTENT)


def test_a_damaged_part_never_reaches_the_cache(hub) -> None:
    interrupt(hub)
    hub.part.write_bytes(bytes(130_000))
    with pytest.raises(AtollError, match="does not have the SHA-256"):
        fetch()
    assert not [*hub.part.parent.iterdir()]
    assert fetch() == CONTENT


def test_a_server_that_ignores_ranges_sends_the_whole_file(hub) -> None:
    interrupt(hub)
    hub.ranges = "ignored"
    assert fetch() == CONTENT


def test_an_etag_that_only_looks_like_a_hash_does_not_refuse_the_file(hub) -> None:
    hub.etag, hub.lists_hash = "e" * 64, False
    assert fetch() == CONTENT


@pytest.mark.parametrize("mirror", [{"ranges": "refused"}, {"etag": "its-own"}])
def test_the_client_downloads_from_other_mirrors(hub, mirror) -> None:
    vars(hub).update(mirror)
    assert fetch() == CONTENT
    assert hub.sent == len(CONTENT)
    assert not hub.part.exists()
