"""Brings the shards of a push to the site, one after the other, and only those that it lacks."""

import time
from contextlib import suppress
from io import BytesIO
from typing import Final
from urllib.parse import urlencode

from agent.cli.shared.client import AdminClient
from agent.cli.shared.resumable_upload import send_in_pieces
from agent.foundation.errors import Busy, OutcomeUnknown, Unreachable
from agent.foundation.ids import Digest
from agent.wire.answers.blobs import StoredBlob
from agent.wire.answers.datasets import KeptUploads

KEEP_EVERY_S: Final = 20.0
"""Well within the least ``storage.unnamed_blob_s``, also after the site has restarted."""
DIGESTS_PER_REQUEST: Final = 16_384


class ShardUpload:
    """The blobs of one push."""

    def __init__(self, client: AdminClient, name: str, residency: tuple[str, ...]) -> None:
        """``name``: of the dataset."""
        self._client, self._name, self._residency = client, name, residency
        self._digests: list[str] = []
        self._kept_at = time.monotonic()
        self.sent_bytes = 0

    def check_residency(self) -> None:
        """Raise ``OutsideResidency`` as ``store`` would. The first shard may be made only after hours of reading."""
        path = f"/1/upload-room?{urlencode({'residency': ' '.join(self._residency)})}"
        self._client.within_residency(lambda: self._client.post(path, {"sizes": []}))

    def store(self, digest: Digest, data: bytes) -> None:
        """Send a blob, or what the site lacks of it."""
        blob, before = StoredBlob(digest=digest.hex(), bytes=len(data)), self.sent_bytes

        def on_piece(sent_bytes: int, _total_bytes: int) -> None:
            self.sent_bytes = before + sent_bytes
            self._keep_if_due()

        self._client.within_residency(
            lambda: send_in_pieces(self._client, BytesIO(data), blob, self._residency, on_piece)
        )
        self._digests.append(blob.digest)
        self._keep_if_due()

    def keep(self) -> int:
        """Have the site keep the blobs so far for another day; return how many of them it has lost."""
        self._kept_at, missing = time.monotonic(), 0
        for first in range(0, len(self._digests), DIGESTS_PER_REQUEST):
            body = {"name": self._name, "digests": self._digests[first : first + DIGESTS_PER_REQUEST]}
            missing += KeptUploads.read(self._client.post("/1/dataset-uploads", body)).missing
        return missing

    def _keep_if_due(self) -> None:
        if time.monotonic() > self._kept_at + KEEP_EVERY_S:
            with suppress(Busy, OutcomeUnknown, Unreachable):  # the upload itself waits for a link that is down
                self.keep()


def end_push(client: AdminClient, name: str) -> bool:
    """Let the site delete the uploads of this name that no version has; return whether it has kept any."""
    return KeptUploads.read(client.post("/1/dataset-uploads", {"name": name})).was_known
