"""Verifies an exported audit log, for which only the cluster's id is needed and no running site.

The export is a file of JSON lines. The first line has the format, the cluster, the site, the root certificate, the
site's passport (its certificate chain), and the receipts of its witnesses with their passports. Each further line is a
row of the log as it is stored. Bytes are in base64.
"""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.foundation.database_write_requests import Scalar
from agent.foundation.errors import AtollError, Malformed, Refused
from agent.foundation.ids import SiteId
from agent.logic.audit.hash_chain import Head, Verifier
from agent.logic.audit.relayed_traffic import RelayedTraffic
from agent.logic.audit.witnesses import check_receipt
from agent.logic.identity.certificates import Identity, cluster_id, read_passport
from agent.wire.answers.audit import RelayedRow
from agent.wire.audit_witness_messages import Receipt
from agent.wire.membership_records import CertificateChain
from agent.wire.messagepack_codec import unpack

FORMAT = "atoll-audit 1"
LINE_BYTES_MAX = 4 << 20
"""The first line may have 64 passports of 6 KiB; other lines have up to 32 KiB."""
RECEIPTS_MAX = 256


@dataclass(frozen=True, slots=True)
class VerifiedReceipt:
    """A witness's receipt whose signatures are valid."""

    name: str
    jurisdiction: str
    sequence: int
    seen_ms: int


@dataclass(frozen=True, slots=True)
class VerifiedExport:
    """The result of verifying an export."""

    name: str
    site: SiteId
    first: int
    last: int
    findings: tuple[str, ...]
    """What is wrong; empty if nothing was changed, removed or added."""
    witnesses: tuple[VerifiedReceipt, ...]
    relayed: list[RelayedRow]
    """See ``RelayedTraffic.rows``; empty if there are findings, because the sums would prove nothing."""


class _Keys:
    """Checks signatures by the passports in the export (a ``Signer`` that does not sign)."""

    def __init__(self) -> None:
        self.known: dict[SiteId, Ed25519PublicKey] = {}

    def sign(self, body: bytes) -> bytes:
        raise AssertionError(f"an export is only verified, not signed ({len(body)} bytes)")

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        key = self.known.get(site)
        try:
            if key is not None:
                key.verify(signature, body)
        except (InvalidSignature, ValueError):
            return False
        return key is not None


def first_line(cluster: bytes, proof: Mapping[str, Any]) -> str:
    """Return the first line of an export; ``proof`` comes from the site (``agent.daemon.audit.routes``)."""
    return json.dumps({"format": FORMAT, "cluster": cluster.hex(), **proof})


def verify_export(lines: Iterable[str], cluster: bytes) -> VerifiedExport:
    """Verify an export.

    Args:
        lines: the lines of the file.
        cluster: the cluster's id (SHA-256 of its root key).

    Raises:
        Malformed: the file is not an export.
        Refused: it belongs to another cluster, or a certificate is not valid.
    """
    source = iter(lines)
    head = _object(next(source, ""), 1)
    if head.get("format") != FORMAT:
        raise Malformed("not an exported audit log", why=f"its first line is not {FORMAT!r}")
    root = _bytes(head, "root")
    if cluster_id(root) != cluster:
        raise Refused(
            "the audit log belongs to another cluster",
            why=f"its root is {cluster_id(root).hex()[:16]}, not {cluster.hex()[:16]}",
        )
    keys = _Keys()
    owner = _identity(_bytes(head, "passport"), root)
    keys.known[owner.site] = owner.public_key
    seen, heads, findings = _receipts(head, root, owner, keys)
    verifier = Verifier(site=owner.site, signer=keys, heads=heads)
    relayed = RelayedTraffic()
    for row in read_rows(source):
        if verifier.is_hopeless:
            break
        if (entry := verifier.add(row)) is not None:
            relayed.add(entry.decision)
    first, last = verifier.entries
    all_findings = (*findings, *verifier.findings())
    name = owner.claims.name
    sums = [] if all_findings else relayed.rows(name, owner.claims.jurisdiction)
    return VerifiedExport(name, owner.site, first, last, all_findings, tuple(seen), sums)


def _receipts(
    head: Mapping[str, Any], root: bytes, owner: Identity, keys: _Keys
) -> tuple[list[VerifiedReceipt], list[Head], list[str]]:
    given = head.get("receipts")
    if not isinstance(given, list) or len(given) > RECEIPTS_MAX:
        raise Malformed(f"the export's receipts are not a list of at most {RECEIPTS_MAX}")
    seen: list[VerifiedReceipt] = []
    heads: list[Head] = []
    findings: list[str] = []
    for entry in given:
        try:
            witness = _identity(_bytes(entry, "passport"), root)
            keys.known[witness.site] = witness.public_key
            receipt = unpack(Receipt, _bytes(entry, "receipt"))
            check_receipt(receipt, keys)
        except AtollError as error:
            findings.append(f"a receipt proves nothing: {error}")
            continue
        end = receipt.testimony.head
        if end.site != owner.site or receipt.witness != witness.site:
            findings.append(f"the receipt of {witness.claims.name} is for another log")
            continue
        claims = witness.claims
        seen.append(VerifiedReceipt(claims.name, claims.jurisdiction, end.sequence, receipt.seen_ms))
        heads.append(Head(end.sequence, end.hash))
    return seen, heads, findings


def read_rows(lines: Iterator[str]) -> Iterator[dict[str, Scalar]]:
    """Decode the lines after the first one; raises ``Malformed``."""
    for number, line in enumerate(lines, 2):
        if line.strip():
            row = _object(line, number)
            sequence = row.get("sequence")
            if type(sequence) is not int:
                raise Malformed(f"line {number} has no sequence number")
            yield {"sequence": sequence, "entry": _bytes(row, "entry"), "hash": _bytes(row, "hash")}


def _identity(packed: bytes, root: bytes) -> Identity:
    """Return the owner of a passport, which may have expired or been revoked since it signed."""
    return read_passport(unpack(CertificateChain, packed), root)


def _object(line: str, number: int) -> dict[str, Any]:
    try:
        value = json.loads(line) if len(line) <= LINE_BYTES_MAX else None
    except (ValueError, RecursionError):  # not JSON, or nested too deeply
        value = None
    if not isinstance(value, dict):
        raise Malformed(f"line {number} of the export is not a JSON object")
    return value


def _bytes(value: object, name: str) -> bytes:
    text = value.get(name) if isinstance(value, dict) else None
    try:
        return base64.b64decode(text if isinstance(text, str) else "?", validate=True)
    except ValueError:
        raise Malformed(f"the export's {name} is not base64") from None
