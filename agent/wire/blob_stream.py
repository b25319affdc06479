"""The stream on which a site sends chunks of one blob to another (``Capability.STREAMS_BLOBS``).

The receiver connects to the sender's gateway and asks for ``PATH``. The gateway checks the request and writes the audit
entry as for any part of a blob. Both then give the bare connection to their transfer processes
(``agent.drivers.network.tls_detach``), which make a TLS session of their own, between the same two keys. On it:

==========  =========================================================================================================
receiver    ``LENGTH`` and its offer; then any number of ``RUN``, without waiting for the answers
sender      for each chunk of each run, in order, ``FRAME`` and a payload
==========  =========================================================================================================

The offer is a ``agent.logic.distribution.base_offer.BaseOffer``; an empty one asks for raw chunks. Either site ends the
stream by closing the connection.
"""

import struct
from typing import Final

PATH: Final = "/blobs/{digest}/stream"

LENGTH: Final = struct.Struct("!I")
RUN: Final = struct.Struct("!II")
"""The first chunk, and how many."""
FRAME: Final = struct.Struct("!IBI")
"""The chunk's index, its coding, and the length of the payload, which is never longer than the chunk."""

RAW: Final = 0
"""The coding of a payload that is the chunk itself."""
PIECES: Final = 1
"""That of ``agent.logic.distribution.chunk_coding``."""
MISSING: Final = 255
"""In place of a coding: the sender does not have the chunk."""

OFFER_BYTES_MAX: Final = 64 << 10
"""The longest offer has 2,000 spans and 60 KB."""
RUN_CHUNKS_MAX: Final = 1024
"""256 MiB. The sender looks for the blob's file again before each run."""
