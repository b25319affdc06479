"""Opens streams from other sites' gateways, and hands them to this site's transfer process."""

import contextlib
import ssl
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Final

from agent.drivers.network import tls
from agent.drivers.network.connection_pool import Dial, Target, without_zone
from agent.drivers.network.tcp_connect import Connected
from agent.drivers.network.tls_detach import Declined, request_detach
from agent.drivers.system.link_timeouts import link_timeout
from agent.drivers.transfer.transfer_process import Stream, TransferProcess
from agent.foundation.errors import AtollError, Busy, Unreachable
from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import Identity
from agent.wire.blob_stream import PATH
from agent.wire.internal.transfers import StartReceiving, StreamedBlob
from agent.wire.membership_records import Address

OPEN_TIMEOUT_S: Final = 20.0
"""For the connection, the sender's audit entry, and the start of its transfer process."""


class StreamPeer(Struct):
    """Where an open stream comes from."""

    site: SiteId
    certificate: bytes
    host: str
    """Where the site was when the stream was opened."""
    relay: SiteId | None
    own_host: str
    """This end's address; empty if it has none."""


class BlobStreams:
    """The streams that this site receives."""

    def __init__(self, identity_dir: Path, verify: tls.Verify, dial: Dial) -> None:
        self._identity_dir, self._verify, self._dial = identity_dir, verify, dial
        self._process = TransferProcess()
        self._open: dict[Stream, StreamPeer] = {}

    @contextlib.asynccontextmanager
    async def open(
        self, site: SiteId, address: Address, context: ssl.SSLContext, blob: StreamedBlob, file: int, offer: bytes
    ) -> AsyncIterator[Stream]:
        """See ``chunk_sources.StreamingSource.stream``; ``address`` and ``context`` are those for the gateway."""
        with self._process.place():
            made, peer = await self._connect(site, address, context, PATH.format(digest=blob.digest.hex()))
            try:
                await self._process.wait_until_ready()
                start = StartReceiving(str(self._identity_dir), site, blob, offer)
                stream = self._process.start_stream(start, made.socket, (file,))
            except BaseException:
                made.close()
                raise
            self._open[stream] = peer
            try:
                self.abort_refused()  # it may have been revoked meanwhile
                yield stream
            finally:
                del self._open[stream]
                await stream.close()

    async def _connect(
        self, site: SiteId, address: Address, context: ssl.SSLContext, path: str
    ) -> tuple[Connected, StreamPeer]:
        shown: list[bytes] = []

        def verify(leaf: bytes) -> Identity:
            shown.append(leaf)
            return self._verify(leaf)

        try:
            async with link_timeout(OPEN_TIMEOUT_S):
                dialed = await self._dial(Target(site, is_data=True), address)
                made = Connected(dialed.socket, dialed.name)
                await request_detach(made, context, verify, site, path)
        except Declined as error:
            raise Busy(f"{short(site)} sends no stream", why=str(error)) from None
        except OSError as error:
            raise Unreachable(f"{short(site)} does not respond", why=str(error) or "no response in time") from None
        name = made.socket.getsockname()
        own_host = without_zone(name[0]).removeprefix("::ffff:") if isinstance(name, tuple) else ""
        return made, StreamPeer(site, shown[0], address.host, dialed.relay, own_host)

    def abort(self, reason: str, applies: Callable[[StreamPeer], bool]) -> int:
        """End the streams to which the reason applies; return their number."""
        ended = [stream for stream, peer in self._open.items() if applies(peer)]
        for stream in ended:
            stream.abort(reason)
        return len(ended)

    def abort_refused(self) -> int:
        """End the streams of sites that are refused now; return their number."""
        return self.abort("its sender is no member any more", self._is_refused)

    def _is_refused(self, peer: StreamPeer) -> bool:
        try:
            self._verify(peer.certificate)
        except AtollError:
            return True
        return False

    async def close(self) -> None:
        """End all streams."""
        await self._process.close()
