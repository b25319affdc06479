"""Connects to a camera and checks its certificate, in the connector.

A factory certificate names the camera's model instead of its address, and has often expired. So a certificate that is
itself in ``ca_file`` is trusted as it is (pinned). Any other needs a trusted signature and the right name.
"""

import base64
import os
import re
import socket
import ssl
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Final
from urllib.parse import SplitResult, unquote_to_bytes, urlsplit

from agent.features.streams.logic.camera_login import CameraLogin
from agent.features.streams.logic.source_spec import SourceError
from agent.features.streams.workers.sources import faults
from agent.features.streams.workers.sources.messages import Connect
from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import decode_text

TIMEOUT_S: Final = 10.0
"""A camera that wakes from sleep, or a server that starts its source on demand, needs several seconds."""
_PORTS: Final = {"http": 80, "https": 443, "rtsp": 554, "rtsps": 322}
_PEM: Final = re.compile(r"-BEGIN CERTIFICATE-+([^-]+)")


def authorities_file(request: Connect) -> str:
    """Return the file of the certificates that may sign the camera's."""
    return request.ca_file or ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"


class CameraAccess:
    """A camera's address, its login, and the certificates that are trusted for it."""

    def __init__(self, request: Connect) -> None:
        parts = urlsplit(request.url)
        self.address = parts._replace(netloc=parts.netloc.rpartition("@")[2])
        user, password = (unquote_to_bytes(part or "") for part in (parts.username, parts.password))
        self.login = CameraLogin(user, password, os.urandom(8).hex())
        self._request = request
        self._may_be_pinned = bool(request.ca_file)

    def connect(self, address: SplitResult) -> socket.socket:
        """Return a connection on which nothing has been sent; raises ``OSError`` or ``SourceError``."""
        connection = socket.create_connection((address.hostname, address.port or _PORTS[address.scheme]), TIMEOUT_S)
        if not address.scheme.endswith("s"):
            return connection
        with connection:
            if not self._may_be_pinned:
                return self._verifying.wrap_socket(connection, server_hostname=address.hostname)
            secure = self._pinning.wrap_socket(connection, server_hostname=address.hostname)
        if secure.getpeercert(binary_form=True) in self._trusted:
            return secure
        secure.close()
        self._may_be_pinned = False
        return self.connect(address)

    @cached_property
    def _trusted(self) -> list[bytes]:
        with suppress(OSError, UsageError, ValueError):
            text = decode_text(Path(authorities_file(self._request)).read_bytes(), "ca_file")
            if certificates := [base64.b64decode(block) for block in _PEM.findall(text)]:
                return certificates
        raise SourceError(faults.CERTIFICATE)

    @cached_property
    def _pinning(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        context.minimum_version = ssl.TLSVersion.MINIMUM_SUPPORTED
        context.set_ciphers("HIGH:!aNULL:@SECLEVEL=0")  # old cameras have TLS 1.0, which FFmpeg accepts too
        return context

    @cached_property
    def _verifying(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(cadata=b"".join(self._trusted))
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        context.set_ciphers("HIGH:!aNULL:@SECLEVEL=1")  # many cameras know none of Python's ciphers
        return context
