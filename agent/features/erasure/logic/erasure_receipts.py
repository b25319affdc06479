"""The receipt of an erasure for the fleet: JSON for people, with a proof from which all of it follows.

Rule: a site is done only by its own signature, and the officer has signed the list of sites. So the site that issues a
receipt can neither call another one done nor leave it out.
"""

from base64 import b64decode, b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from agent.features.erasure.logic.answers import Receipt, ReceiptText, SiteOutcome
from agent.features.erasure.logic.erasure_orders import (
    find_position,
    order_id,
    rank_statement,
    read_order,
    read_statement,
    roster_digest,
)
from agent.foundation.errors import Malformed, Refused
from agent.logic.identity.certificates import cluster_id, is_signed_with, read_passport
from agent.wire.erasure_messages import Roster, SignedOrder, SignedStatement, Statement, UnixTime
from agent.wire.membership_records import CertificateChain, Name
from agent.wire.messagepack_codec import pack, unpack

FORMAT: Final = "atoll-erasure-receipt-1"
RECEIPT_BYTES_MAX: Final = 32 << 20
"""The certificates of as many sites as a cluster may have."""
DONE: Final = "done"
WAITING: Final = "waiting"
NOT_TAKING_PART: Final = "not taking part"
_SHOWN_STATES: Final = {"done": DONE, "working": WAITING, "incomplete": WAITING, "declined": NOT_TAKING_PART}


@dataclass(frozen=True, slots=True)
class Proof:
    """What the issuing site signs."""

    root: bytes
    issuer: CertificateChain
    at: UnixTime
    order: SignedOrder
    roster: Roster
    statements: tuple[SignedStatement, ...]
    excused: tuple[tuple[Name, str], ...] = ()
    """The sites that cannot take part whatever they would say, each with the issuing site's reason."""
    revoked: tuple[Name, ...] = ()
    """The sites that were revoked, and have no successor. Those from before the order are not in its roster."""
    replaced: tuple[bytes, ...] = ()
    """Ids of lost machines. Their statements prove no erasure, since a backup may have brought the person back."""


def issue_receipt(proof: Proof, sign: Callable[[bytes], bytes]) -> Receipt:
    """Return the receipt. This verifies each statement, so call it in a thread."""
    packed = pack(proof)
    receipt = Receipt.merge(_summarize(proof))
    receipt.proof = b64encode(packed).decode()
    receipt.signature = sign(FORMAT.encode() + packed).hex()
    return receipt


def verify_receipt(receipt: Mapping[str, Any], cluster: bytes) -> None:
    """Raise ``Refused`` or ``Malformed`` unless all of it is as sites of this cluster have signed it."""
    try:
        packed = b64decode(receipt["proof"], validate=True)
        signature = bytes.fromhex(receipt["signature"])
    except (KeyError, TypeError, ValueError):
        raise Malformed("this is no receipt of an erasure", why="its proof is missing or damaged") from None
    proof = unpack(Proof, packed, RECEIPT_BYTES_MAX)
    if cluster_id(proof.root) != cluster:
        raise Refused("the receipt is from another cluster", why=f"it names {cluster_id(proof.root).hex()}")
    issuer = read_passport(proof.issuer, proof.root)
    if not is_signed_with(issuer.public_key, signature, FORMAT.encode() + packed):
        raise Refused("the receipt was changed", why=f"{issuer.claims.name} has not signed its proof")
    text = {key: value for key, value in receipt.items() if key not in ("proof", "signature")}
    if text != _summarize(proof):
        raise Refused("the receipt was changed", why="its text differs from what the sites have signed")


def _summarize(proof: Proof) -> ReceiptText:
    """Stored receipts are compared with this, so any change needs a new ``FORMAT``."""
    order = read_order(proof.order, cluster_id(proof.root))
    if order.roster != roster_digest(proof.roster):
        raise Refused("the receipt has other sites than the officer has signed for")
    rows = _list_sites(proof)
    names = {state: [row.site for row in rows if row.state == state] for state in _SHOWN_STATES.values()}
    return ReceiptText(
        format=FORMAT,
        erasure=order_id(proof.order).hex(),
        cluster=order.cluster.hex(),
        officer=order.officer.hex(),
        ordered_at=int(order.at),
        dataset=order.terms.dataset,
        similar=order.terms.similar or None,
        issued_by=read_passport(proof.issuer, proof.root).claims.name,
        issued_at=int(proof.at),
        is_complete=bool(names[DONE]) and not names[WAITING],
        was_found=any(row.was_found for row in rows),
        done=names[DONE],
        waiting=names[WAITING],
        not_taking_part=names[NOT_TAKING_PART],
        sites=rows,
    )


def _list_sites(proof: Proof) -> list[SiteOutcome]:
    stated: dict[tuple[str, bytes], list[Statement]] = {site: [] for site in proof.roster.sites}
    found_at = set()
    for signed in proof.statements:
        identity, statement = read_statement(signed, proof.root)
        if statement.order != order_id(proof.order):
            raise Refused(f"the statement of {identity.claims.name} is about another erasure")
        position = find_position(proof.roster, identity)
        site = (identity.claims.name, b"") if position is None else proof.roster.sites[position]
        if identity.site not in proof.replaced:
            stated.setdefault(site, []).append(statement)
        if statement.was_found:
            found_at.add(site[0])

    for name in set(proof.revoked) - {name for name, _ in stated}:
        stated[name, b""] = []
    excused = dict.fromkeys(proof.revoked, "it is revoked; its disk and its backups may remain") | dict(proof.excused)
    rows = []
    for (name, _), statements in sorted(stated.items()):
        row = SiteOutcome(
            site=name, state=WAITING, at=None, was_found=name in found_at, reason="it has not responded yet"
        )
        if statements:
            counted = max(statements, key=rank_statement)
            row.state = _SHOWN_STATES[counted.state]
            row.at = int(counted.at)
            row.reason = counted.reason
        elif name in excused:
            row.state = NOT_TAKING_PART
            row.reason = excused[name]
        rows.append(row)
    return rows
