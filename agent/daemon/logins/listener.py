"""The port for logins: checks each connection's key, hands the connection on, and ends it when the key's rights do."""

import asyncio
import logging
import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TypeAlias, cast

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.error_responses import late_failure
from agent.daemon.api.logins import Login, Serve
from agent.drivers.network import tls
from agent.drivers.network.tls_handshake_limits import HandshakeLimiter
from agent.drivers.system.clock import monotonic_s
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import AtollError, Busy, Malformed, NotFound, Refused
from agent.foundation.token_bucket import TokenBucket
from agent.logic.identity.login_handshake import CHALLENGE_BYTES, PROOF_BYTES_MAX, Purpose, check_proof, encode_line

PROOF_S = 10.0
"""Time for the proof, which needs one round trip."""
UNKNOWN_MAX = 64
"""Connections that have not proved a key; the oldest ends when there are more. Each has the buffers of TLS."""
PER_KEY_MAX = 96
"""Connections of one key: enough for a pipeline's parallel jobs, and well below those of the whole port."""
REVIEW_S = 1.0
"""How often the keys of open connections are looked up again."""
LOGGED_PER_S, LOGGED_AT_ONCE = 0.1, 10.0
"""Refusals in the log, which a stranger could otherwise fill."""

Identify: TypeAlias = Callable[[Ed25519PublicKey], Login]
"""Returns what a key may do now, or raises ``Refused``."""


_log = logging.getLogger("atoll.logins")


class _Handshake(asyncio.Protocol):
    """Collects the one line that a connection may send before its key is known."""

    def __init__(self, begin: Callable[[asyncio.Transport, "asyncio.Future[bytes]"], None]) -> None:
        self._begin = begin
        self._received = b""
        self._line: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self._transport: asyncio.Transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._begin(self._transport, self._line)

    def data_received(self, data: bytes) -> None:
        if self._line.done():  # an honest machine waits for the answer
            _abort(self._transport)
            return
        self._received += data[: PROOF_BYTES_MAX + 1]
        if b"\n" in self._received or len(self._received) > PROOF_BYTES_MAX:
            self._line.set_result(self._received)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's name
        self._line.cancel()


class LoginListener:
    """Each connection has one attempt, and ``HandshakeLimiter`` limits the rate of connections."""

    def __init__(self, keys: Callable[[], SiteKeys], identify: Identify, servers: Mapping[Purpose, Serve]) -> None:
        """``keys``: this site's, with its current certificate."""
        self._keys, self._identify, self._servers = keys, identify, servers
        self._shown = keys().chain
        self._context = tls.server_context(keys())
        self._gate = HandshakeLimiter(lambda: _Handshake(self._begin), self._context, is_for_all=True, is_rated=True)
        self._unknown: dict[asyncio.Transport, asyncio.Task[None]] = {}
        self._known: dict[asyncio.Transport, tuple[Ed25519PublicKey, Login]] = {}
        self._logged = TokenBucket(LOGGED_AT_ONCE, LOGGED_PER_S)

    def open(self, host: str, port: int) -> None:
        """Listen; raises ``OSError`` if the address cannot be bound."""
        self._gate.open(host, port)

    async def close(self) -> None:
        """Stop listening, and end the handshakes. The servers end the other connections."""
        await self._gate.close()
        handshakes = [*self._unknown.values()]
        for transport in [*self._unknown]:
            self._drop(transport)
        await asyncio.gather(*handshakes, return_exceptions=True)

    async def keep_reviewing(self) -> None:
        """End streams and web UIs whose key has lost rights, and show a renewed certificate."""
        while True:
            await asyncio.sleep(REVIEW_S)
            self._forget_closed()
            present = {login.key_id: key for key, login in self._known.values()}
            logins = {key_id: self._login_if_any(key) for key_id, key in present.items()}
            for transport, (_, before) in self._known.items():
                login = logins[before.key_id]
                if login is None or not login.roles >= before.roles:
                    _abort(transport)
            if (keys := self._keys()).chain != self._shown:
                tls.reload_certificate(self._context, keys)
                self._shown = keys.chain

    def _login_if_any(self, key: Ed25519PublicKey) -> Login | None:
        try:
            return self._identify(key)
        except Refused:
            return None

    def _forget_closed(self) -> None:
        self._known = {transport: known for transport, known in self._known.items() if not transport.is_closing()}

    def _begin(self, transport: asyncio.Transport, line: "asyncio.Future[bytes]") -> None:
        if len(self._unknown) >= UNKNOWN_MAX:
            self._drop(next(iter(self._unknown)))
        self._unknown[transport] = asyncio.create_task(self._shake_hands(transport, line), name="login handshake")

    def _drop(self, transport: asyncio.Transport) -> None:
        self._unknown.pop(transport).cancel()
        _abort(transport)

    async def _shake_hands(self, transport: asyncio.Transport, line: "asyncio.Future[bytes]") -> None:
        challenge = os.urandom(CHALLENGE_BYTES)
        try:
            transport.write(encode_line({"challenge": challenge.hex()}))
            async with asyncio.timeout(PROOF_S):
                try:
                    await self._admit(transport, await line, challenge)
                except AtollError as error:
                    await self._refuse(transport, error)
        except TimeoutError:
            pass
        finally:
            self._unknown.pop(transport, None)
            if transport not in self._known:
                _abort(transport)

    async def _admit(self, transport: asyncio.Transport, line: bytes, challenge: bytes) -> None:
        if len(line) > PROOF_BYTES_MAX:
            raise Malformed("this port takes only logins", why=f"the first line has over {PROOF_BYTES_MAX} bytes")
        proof = check_proof(line, self._keys().site, challenge)
        login = self._identify(proof.key)
        self._forget_closed()
        if sum(other.key_id == login.key_id for _, other in self._known.values()) >= PER_KEY_MAX:
            raise Busy("this key has too many connections", why=f"the limit is {PER_KEY_MAX}", mend="try again")
        if proof.purpose not in self._servers:
            raise NotFound(
                f"this site serves no {proof.purpose}", why="its program lacks that feature", mend="ask another site"
            )
        protocol = await self._servers[proof.purpose](proof.key, login)
        if transport.is_closing():
            return
        self._known[transport] = proof.key, login
        transport.write(encode_line({"name": login.title, "roles": sorted(login.roles), "models": login.models}))
        transport.set_protocol(protocol)
        protocol.connection_made(transport)

    async def _refuse(self, transport: asyncio.Transport, error: AtollError) -> None:
        if transport.is_closing():
            return
        if self._logged.take(monotonic_s()):
            host = (transport.get_extra_info("peername") or ("an unknown address",))[0]
            _log.info("a login from %s was refused: %s", host, error)
        transport.write(encode_line(late_failure(error)))
        # Closing TLS would wait for the stranger, and aborting at once could discard the reason.
        while transport.get_write_buffer_size():  # noqa: ASYNC110 - no event tells this; PROOF_S limits it
            await asyncio.sleep(0.1)


def _abort(transport: asyncio.Transport) -> None:
    with suppress(OSError):
        if not transport.is_closing():  # CPython 3.11.2 fails on a closed TLS transport
            transport.abort()
