"""The certificate of the ports for applications: the operator's files, reloaded when they change.

The site's own certificate is unsuitable: few clients accept its Ed25519 key, and it contains the site id
instead of a host name.
"""

import asyncio
import logging
import os
import ssl
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from agent.drivers.system.linux_calls import memfd_create
from agent.foundation.errors import ConfigError
from agent.foundation.text_file_encoding import plain_pem

CHECK_EVERY_S = 30.0
"""Interval of checking the files; ACME renews certificates weeks before they expire."""
SERVED_DAYS_MIN = 14
"""With fewer days left, operators are warned; ACME clients renew a month before the end."""
FILE_BYTES_MAX = 1 << 20
"""Size limit; a chain has some 10 kB."""

_log = logging.getLogger("atoll.certificate")


class ServedCertificate:
    """Certificate chain and key for TLS listeners."""

    def __init__(self, chain: Path, key: Path) -> None:
        """Load both files.

        Raises:
            ConfigError: they cannot be read, are not PEM, or do not match.
        """
        self._chain, self._key = chain, key
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.grpc_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.minimum_version = self.grpc_context.minimum_version = ssl.TLSVersion.TLSv1_2
        self.grpc_context.set_alpn_protocols(["h2"])
        self.pair = (b"", b"")
        """The current key and chain; replaced together."""
        self.read()

    def read(self) -> bool:
        """Load the files again; True if the certificate has changed.

        Raises:
            ConfigError: as the constructor; the former certificate stays in use.
        """
        try:
            pair = (read_pem(self._key), read_pem(self._chain))
            if pair == self.pair:
                return False
            trial = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            with as_files(*pair) as (key, chain):
                # The trial comes first, so that the live contexts never get a mismatched pair.
                for context in (trial, self.context, self.grpc_context):
                    context.load_cert_chain(chain, key, _no_passphrase)
        except (OSError, ValueError) as error:  # SSLError is an OSError
            raise ConfigError(
                f"the certificate {self._chain} with the key {self._key} cannot be used",
                why=error.strerror or str(error) if isinstance(error, OSError) else str(error),
                mend="[listen] http_certificate and http_key name two PEM files that belong together, the"
                " key without a passphrase, readable by the agent",
            ) from None
        self.pair = pair
        return True

    async def follow(self) -> None:
        """Reload changed files until cancelled."""
        while True:
            await asyncio.sleep(CHECK_EVERY_S)
            try:
                if await asyncio.to_thread(self.read):
                    _log.info("the applications' ports show a renewed certificate")
            except ConfigError as error:
                _log.warning("%s; the former certificate stays in use", error)


def read_pem(path: Path) -> bytes:
    """Return a PEM file as OpenSSL takes it, or raise ``OSError`` or ``ValueError``."""
    with path.open("rb") as file:
        content = file.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"{path} has more than {FILE_BYTES_MAX} bytes")
    return plain_pem(content)


@contextmanager
def as_files(*contents: bytes) -> Iterator[list[str]]:
    """Provide the bytes as in-memory files, since OpenSSL only accepts paths."""
    with ExitStack() as opened:
        paths = []
        for content in contents:
            file = opened.enter_context(os.fdopen(memfd_create("pem"), "wb"))
            file.write(content)
            file.flush()
            paths.append(f"/proc/self/fd/{file.fileno()}")
        yield paths


def _no_passphrase() -> str:
    raise ValueError("the key has a passphrase")  # otherwise OpenSSL would prompt on the terminal
