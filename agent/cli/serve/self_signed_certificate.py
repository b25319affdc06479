"""The certificate with which ``atoll serve`` listens beyond loopback, if its user has none.

Clients trust the file itself, or the hash of its key. The key never changes, so that hash outlasts new addresses.
"""

import hashlib
import socket
from base64 import b64encode
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from ipaddress import ip_address

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from agent.cli.shared.local_site_folder import LocalSiteFolder
from agent.config.address_detection import find_own_address
from agent.drivers.system.clock import wall
from agent.drivers.system.state_files import PUBLIC, replace_file
from agent.foundation.errors import ConfigError

LIFE = timedelta(days=825)
"""Apple's systems refuse a longer one."""
LIFE_LEFT_MIN = timedelta(days=90)
CLOCK_SKEW = timedelta(days=1)


def keep_certificate(folder: LocalSiteFolder, host: str, names: Iterable[str]) -> None:
    """Make sure that the folder has a key, and a certificate for this machine, ``host`` and the further ``names``.

    Raises:
        ConfigError: the key is damaged.
    """
    key = _keep_key(folder)
    wanted = _list_names(host, names)
    with suppress(FileNotFoundError, ValueError, x509.ExtensionNotFound):
        present = x509.load_pem_x509_certificate(folder.http_certificate.read_bytes())
        covered = present.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        is_valid = present.not_valid_before_utc <= wall() < present.not_valid_after_utc - LIFE_LEFT_MIN
        if is_valid and present.public_key() == key.public_key() and set(wanted) <= set(covered):
            return
    replace_file(folder.http_certificate, _sign(key, wanted).public_bytes(Encoding.PEM), mode=PUBLIC)


def read_pin(folder: LocalSiteFolder) -> str:
    """Return the hash of the key, as curl's ``--pinnedpubkey`` takes it."""
    key = x509.load_pem_x509_certificate(folder.http_certificate.read_bytes()).public_key()
    digest = hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).digest()
    return f"sha256//{b64encode(digest).decode()}"


def _keep_key(folder: LocalSiteFolder) -> ec.EllipticCurvePrivateKey:
    if not folder.http_key.exists():
        made = ec.generate_private_key(ec.SECP256R1())
        replace_file(folder.http_key, made.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    with suppress(TypeError, ValueError):
        if isinstance(key := load_pem_private_key(folder.http_key.read_bytes(), None), ec.EllipticCurvePrivateKey):
            return key
    raise ConfigError(f"{folder.http_key} is damaged", mend="delete it, and give clients the new certificate")


def _list_names(host: str, names: Iterable[str]) -> list[x509.GeneralName]:
    own = {"0.0.0.0": (False,), "::": (False, True)}.get(host)  # noqa: S104 - compared
    hosts = [host] if own is None else [find_own_address(is_ipv6=is_ipv6) for is_ipv6 in own]
    found: list[x509.GeneralName] = []
    for name in dict.fromkeys([*hosts, *names, socket.gethostname(), "localhost", "127.0.0.1", "::1"]):
        try:
            found.append(x509.IPAddress(ip_address(name.partition("%")[0])))
        except ValueError:
            if name and name.isascii():
                found.append(x509.DNSName(name))
    return found


def _sign(key: ec.EllipticCurvePrivateKey, names: list[x509.GeneralName]) -> x509.Certificate:
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    # A client that trusts several of them looks each up by this name.
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"atoll serve {identifier.digest.hex()[:16]}")])
    begins = wall() - CLOCK_SKEW
    return (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number(), begins, begins + LIFE)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        # Whoever trusts it must not thereby trust its key to vouch for other servers.
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(identifier, critical=False)
        .sign(key, SHA256())
    )
