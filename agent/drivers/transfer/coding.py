"""Chooses how the chunks of a stream are coded. Only the transfer process imports this.

The receiver's decoder makes an offer, and the sender's encoder answers it. Both are used by one thread. A decoder need
not be right: each chunk is verified after it, and one that is wrong is fetched again without a coding.
"""

from typing import Protocol

from agent.foundation.errors import Malformed
from agent.wire.blob_stream import RAW
from agent.wire.internal.transfers import StreamedBlob

Buffer = bytes | memoryview


class Encoder(Protocol):
    """The sender's end."""

    @property
    def answer(self) -> bytes:
        """What the decoder must know before the first chunk; at most ``OFFER_BYTES_MAX``."""

    def encode(self, index: int, chunk: memoryview, link_bytes_per_s: float) -> tuple[int, Buffer]:
        """Return a coding, and a payload that is no longer than the chunk. The rate is infinite until it is known."""

    def close(self) -> None:
        """Release its files."""


class Decoder(Protocol):
    """The receiver's end."""

    @property
    def offer(self) -> bytes:
        """What the encoder may rely on; at most ``OFFER_BYTES_MAX``."""

    def begin(self, answer: bytes) -> None:
        """Take the encoder's answer; raises ``Malformed``."""

    def decode(self, index: int, coding: int, payload: memoryview) -> Buffer:
        """Return the chunk; raises ``Malformed``."""

    def close(self) -> None:
        """Release its files."""


class RawCoding:
    """Both ends of a stream whose chunks travel as they are."""

    offer = answer = b""

    def encode(self, index: int, chunk: memoryview, link_bytes_per_s: float) -> tuple[int, Buffer]:  # noqa: ARG002
        """See ``Encoder``."""
        return RAW, chunk

    def begin(self, answer: bytes) -> None:
        """See ``Decoder``."""

    def decode(self, index: int, coding: int, payload: memoryview) -> Buffer:
        """See ``Decoder``."""
        if coding != RAW:
            raise Malformed(f"chunk {index} has the coding {coding}, which was not offered")
        return payload

    def close(self) -> None:
        """There is nothing to release."""


def open_encoder(blob: StreamedBlob, offer: bytes) -> Encoder:  # noqa: ARG001
    """Return the encoder for a receiver's offer, which is input from another site."""
    return RawCoding()


def open_decoder(blob: StreamedBlob) -> Decoder:  # noqa: ARG001
    """Return the decoder for a blob that this site fetches."""
    return RawCoding()
