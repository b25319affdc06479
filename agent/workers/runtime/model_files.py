"""The files of a model, which a worker gets as open descriptors and checks against their digests."""

import contextlib
import hashlib
import mmap
import os
from collections.abc import Iterator, Sequence
from typing import Self

from agent.drivers.model_files.joined_files import is_joined, split
from agent.foundation.errors import Malformed
from agent.foundation.frozen_struct import Struct
from agent.logic.distribution.manifest import digest_of_data
from agent.wire.worker_messages import LoadModel

MODEL_BYTES_MAX = 2 << 30
"""Size limit of protobuf files."""


class Weights(Struct):
    """The external data file of a model."""

    descriptor: int
    digest: bytes


class Source(Struct):
    """A model's files and how to load it."""

    descriptor: int
    digest: bytes
    name: str
    version: str
    site: str
    providers: tuple[str, ...]
    golden: str = ""
    """See ``agent.workers.runtime.smoke_tests``; empty if it has none."""
    weights: Weights | None = None
    """None: the weights are in the model's own file."""
    may_fuse: bool = False
    """See ``catalog_documents.ModelVersion``."""

    @classmethod
    def from_message(cls, message: LoadModel, descriptors: Sequence[int]) -> Self:
        """Take over the first descriptor, and the second one if the model has a file of weights."""
        digest = message.weights_digest
        return cls(
            descriptors[0],
            message.digest,
            message.name,
            message.version,
            message.site,
            message.providers,
            message.golden,
            Weights(descriptors[1], digest) if digest else None,
            may_fuse=message.may_fuse,
        )

    @property
    def id(self) -> str:
        """Identifies the content of the files."""
        weights = b"" if self.weights is None else self.weights.digest
        return hashlib.sha256(self.digest + weights).hexdigest()[:32]

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The open files."""
        if self.weights is None:
            return (self.descriptor,)
        return self.descriptor, self.weights.descriptor

    def close(self) -> None:
        """Close the files."""
        for descriptor in self.descriptors:
            os.close(descriptor)

    def read(self, bytes_max: int = MODEL_BYTES_MAX) -> bytes:
        """Read the model's file, or the graph of a joined one, and check its digest.

        Raises:
            Malformed: another digest, or too large.
        """
        if self.weights is None and is_joined(self.descriptor):
            with self.mapped_weights() as whole:
                assert whole is not None, "a joined file has weights"
                with split(whole)[0] as graph:
                    _check_size(len(graph), bytes_max)
                    return bytes(graph)
        size = os.fstat(self.descriptor).st_size
        _check_size(size, bytes_max)
        content = bytearray()
        while piece := os.pread(self.descriptor, 16 << 20, len(content)):
            content += piece
            if len(content) > size:
                raise Malformed("the model's file grows while it is read")
        if digest_of_data(memoryview(content)) != self.digest:
            raise Malformed("the model's file does not match its digest")
        return bytes(content)

    @contextlib.contextmanager
    def mapped_weights(self) -> Iterator[mmap.mmap | None]:
        """Map the external data file into memory, if there is one, and check its digest.

        Raises:
            Malformed: another digest.
        """
        weights = self.weights
        if weights is None and is_joined(self.descriptor):
            weights = Weights(self.descriptor, self.digest)
        if weights is None:
            yield None
            return
        if not os.fstat(weights.descriptor).st_size:
            raise Malformed("the file with the model's weights is empty")
        with mmap.mmap(weights.descriptor, 0, access=mmap.ACCESS_READ) as content:
            if digest_of_data(memoryview(content)) != weights.digest:
                raise Malformed("the file with the model's weights does not match its digest")
            yield content


def _check_size(size: int, bytes_max: int) -> None:
    if size > bytes_max:
        raise Malformed(f"model of {size} bytes", why=f"the limit is {bytes_max}")
