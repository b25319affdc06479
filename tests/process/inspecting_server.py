"""Answers TLS as an inspecting firewall does, and prints the server name that each client sends.

Arguments: a folder for its certificate, its port, and the highest version of TLS (``TLSv1_2``).
"""

import contextlib
import socket
import ssl
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

ISSUER = "Example Firewall CA"


def note(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def write_certificate(path: Path) -> None:
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name.from_rfc4514_string(f"CN={ISSUER}")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=1))
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(private + builder.sign(key, hashes.SHA256()).public_bytes(pem))


if __name__ == "__main__":
    folder, port, version = sys.argv[1:]
    write_certificate(file := Path(folder, f"inspection-{port}.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion[version]
    context.load_cert_chain(file)
    context.sni_callback = lambda _, name, __: note(f"name {name}")
    with socket.create_server(("", int(port))) as listener:
        while True:
            with contextlib.suppress(OSError), context.wrap_socket(listener.accept()[0], server_side=True) as client:
                note(f"received {len(client.recv(4096))}")
