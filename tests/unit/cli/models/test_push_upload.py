"""The files of a push stay at the site while the others travel."""

import io
import threading

from agent.cli.models import push_upload
from agent.cli.models.model_files import ModelFile
from agent.wire.answers.blobs import StoredBlob, UploadProgress


class SlowSite:
    """Has the first file already, and takes the third only after it was asked to keep the other two."""

    is_login, this_site = False, "this site"

    def __init__(self):
        self.uploaded, self.kept, self.keeps_both = [], set(), threading.Event()

    def upload(self, _path, content, size, _residency):
        self.uploaded.append(content.read())
        assert len(self.uploaded) == 1 or self.keeps_both.wait(30)
        return StoredBlob(digest=self.uploaded[-1].hex(), bytes=size)

    def refresh(self, blob):
        self.kept.add(bytes.fromhex(blob.digest))
        if self.kept >= {b"a", b"b"}:
            self.keeps_both.set()


def test_stored_and_finished_files_are_kept_while_a_slow_one_is_copied(monkeypatch):
    def ask(_client, blob, *_, **__):
        return UploadProgress(at=0, is_stored=blob.digest == b"a".hex())

    monkeypatch.setattr(push_upload, "ASKED_FROM_BYTES", 0)
    monkeypatch.setattr(push_upload, "REFRESH_S", 0.001)
    monkeypatch.setattr(push_upload, "ask_about_upload", ask)
    monkeypatch.setattr(push_upload, "refresh_upload", SlowSite.refresh)
    site, contents = SlowSite(), [b"a", b"b", b"c"]
    push_upload.upload_files(site, [ModelFile("shard", io.BytesIO(content), 1) for content in contents], contents, ())
    assert site.uploaded == [b"b", b"c"]
