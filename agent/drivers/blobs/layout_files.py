"""The layouts of a store's blobs, each worked out once and kept in ``layouts/<digest>``.

The files are a cache: any process of the site may write them, they are not flushed, and one that is lost or damaged
is made again. A partial blob has the layout that its source has sent.
"""

import os
import secrets
from contextlib import ExitStack, suppress

from agent.drivers.blobs.file_writing import BlobFiles
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import AtollError, Malformed
from agent.foundation.ids import Digest
from agent.logic.distribution.tensor_layout import LAYOUT_BYTES_MAX, Layout, build_layout, encode_layout, parse_layout


class LayoutFiles:
    """Synchronous; no method fails because of a file."""

    def __init__(self, files: BlobFiles) -> None:
        """``files`` are those of the blob store."""
        self._files = files

    def get(self, digest: Digest, size: int, graph: Digest | None = None) -> Layout:
        """Return the layout of a blob of ``size`` bytes; empty if it has no tensors or they cannot be found.

        ``graph``: the first file of a model whose second file is this blob.
        """
        with suppress(OSError, Malformed), (self._files.layouts / digest.hex()).open("rb") as file:
            return parse_layout(file.read(LAYOUT_BYTES_MAX + 1), size)
        try:
            layout = self._build(digest, size, graph)
        except OSError:
            return ()
        if layout:  # otherwise its graph may still arrive
            self.keep(digest, layout)
        return layout

    def keep(self, digest: Digest, layout: Layout) -> None:
        """Store a blob's layout."""
        with suppress(OSError, AtollError):
            self._files.layouts.mkdir(exist_ok=True, mode=0o700)
            draft = self._files.incoming / secrets.token_hex(16)
            replace_file(self._files.layouts / digest.hex(), encode_layout(layout), is_durable=False, draft=draft)

    def _build(self, digest: Digest, size: int, graph: Digest | None) -> Layout:
        from agent.drivers.model_files.tensor_places import tensor_places  # noqa: PLC0415 - an idle site needs no parser

        with ExitStack() as stack:

            def opened(blob: Digest) -> int:
                return stack.enter_context((self._files.data / blob.hex()).open("rb", buffering=0)).fileno()

            file, first = opened(digest), None
            if graph is not None:
                with suppress(FileNotFoundError):
                    first = opened(graph)
            return build_layout(tensor_places(file, first), size, lambda start, length: os.pread(file, length, start))
