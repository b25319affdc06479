"""An upload ends when the site takes no more pieces, although it answers."""

from io import BytesIO
from types import SimpleNamespace

import pytest

from agent.cli.shared import resumable_upload
from agent.cli.shared.client import error_from
from agent.daemon.api.error_responses import late_failure
from agent.foundation.errors import Busy, DiskFull, StoreFault
from agent.wire.answers.blobs import StoredBlob


@pytest.mark.parametrize(
    ("error", "kind", "waits"),
    [(DiskFull("the disk is full"), StoreFault, False), (Busy("too many concurrent uploads"), Busy, True)],
)
def test_refused_pieces_end_the_upload_with_their_reason(monkeypatch, error, kind, waits):
    pauses = []
    monkeypatch.setattr(resumable_upload, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))

    def post_bytes(_path, piece, _timeout_s):
        assert sum(pauses) < 2 * resumable_upload.PATIENCE_S, "it never gives up"
        if piece:
            body = late_failure(error)
            raise error_from(body["status"], body)
        return {"at": 0, "is_stored": False}

    site, blob = SimpleNamespace(post_bytes=post_bytes), StoredBlob(digest="00" * 32, bytes=4)
    with pytest.raises(kind, match=error.what):
        resumable_upload.send_in_pieces(site, BytesIO(b"rows"), blob, (), lambda *_: None)
    assert bool(pauses) == waits
