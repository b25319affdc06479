"""Certificates for the applications' ports, as an operator has them."""

import ipaddress
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


def certificate(folder: Path, *addresses: str) -> tuple[Path, Path]:
    """Files of a self-signed certificate for this machine and of its key."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = datetime.now(UTC)
    names = [
        x509.DNSName("localhost"),
        *(x509.IPAddress(ipaddress.ip_address(host)) for host in ("127.0.0.1", *addresses)),
    ]
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=30))
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    chain, secret = folder / "certificate.pem", folder / "key.pem"
    chain.write_bytes(made.public_bytes(serialization.Encoding.PEM))
    secret.write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    return chain, secret


def sign_by_authority(chain: Path) -> Path:
    """Replace a self-signed certificate with one that a new authority has signed; return the authority's file."""
    own, key = x509.load_pem_x509_certificate(chain.read_bytes()), ec.generate_private_key(ec.SECP256R1())
    issuer, authority = x509.Name.from_rfc4514_string("CN=authority"), chain.with_name("authority.pem")
    dates = own.not_valid_before_utc, own.not_valid_after_utc
    for file, subject, public_key in ((authority, issuer, key.public_key()), (chain, own.subject, own.public_key())):
        made = x509.CertificateBuilder(
            issuer, subject, public_key, x509.random_serial_number(), *dates, [*own.extensions]
        )
        file.write_bytes(made.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return authority
