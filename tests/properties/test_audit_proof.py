"""Random changes of an exported audit log are detected, a removed end by the receipts of witnesses."""

import base64
import json
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.logic.audit.export_verification import first_line, verify_export
from agent.logic.audit.hash_chain import START, AuditChain, Decision
from agent.logic.audit.witnesses import Witness, sign_head
from agent.logic.identity.known_identities import KnownIdentities, SiteSigner
from agent.wire.messagepack_codec import pack
from tests.effort import portion
from tests.unit.logic.identity.cluster_of_keys import NOW, Cluster, Member

ENTRIES, EDITS = 24, portion(1000)
CLUSTER = Cluster()
OWNER, WITNESS = CLUSTER.site("berlin"), CLUSTER.site("paris")


def signer(member: Member) -> SiteSigner:
    identities = KnownIdentities(CLUSTER.root.certificate, CLUSTER.log())
    for keys in (OWNER, WITNESS):
        identities.admit(keys.passport, NOW)
    return SiteSigner(member.private, identities)


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def exported(by: Member = OWNER) -> list[str]:
    """The lines of a sound export."""
    chain = AuditChain(signer=signer(by))
    rows: list[Any] = []
    head = START
    for number in range(ENTRIES):
        decision = Decision("forward", f"r-{number}", WITNESS.site, ("DE",), 100 + number, "m:1")
        (put,), head = chain.append(decision, 1000 + number)
        assert isinstance(put, Put)
        rows.append(put.row)
    witness = Witness(WITNESS.site, signer(WITNESS), [])
    said = sign_head(OWNER.site, head.sequence, head.hash, 1, signer(OWNER))
    receipt, _ = witness.take(OWNER.site, said, 2)
    proof: dict[str, Any] = {
        "site": OWNER.site.hex(),
        "root": text(CLUSTER.root.certificate),
        "passport": text(pack(OWNER.passport)),
        "receipts": [{"receipt": text(pack(receipt)), "passport": text(pack(WITNESS.passport))}],
    }
    lines = [first_line(CLUSTER.id, proof)]
    for row in rows:
        plain = {"entry": text(row["entry"]), "hash": text(row["hash"])}
        lines.append(json.dumps({"sequence": row["sequence"], **plain}))
    return lines


LINES = exported()


def flip(lines: list[str], random: Random) -> None:
    """One bit of one stored value."""
    at = random.randrange(1, len(lines))
    row = json.loads(lines[at])
    name = random.choice(["entry", "hash"])
    data = bytearray(base64.b64decode(row[name]))
    data[random.randrange(len(data))] ^= 1 << random.randrange(8)
    lines[at] = json.dumps({**row, name: text(bytes(data))})


def renumber(lines: list[str], random: Random) -> None:
    at = random.randrange(1, len(lines))
    row = json.loads(lines[at])
    lines[at] = json.dumps({**row, "sequence": row["sequence"] + random.choice([-1, 1, 1000])})


def remove(lines: list[str], random: Random) -> None:
    """Remove lines from the middle. (At the beginning lines may be missing, as old entries are deleted.)"""
    first = random.randrange(2, len(lines) - 1)
    del lines[first : min(first + random.randrange(1, 4), len(lines) - 1)]


def cut(lines: list[str], random: Random) -> None:
    """The end, or all of it."""
    del lines[random.randrange(1, len(lines)) :]


def swap(lines: list[str], random: Random) -> None:
    one, other = random.sample(range(1, len(lines)), 2)
    lines[one], lines[other] = lines[other], lines[one]


def repeat(lines: list[str], random: Random) -> None:
    at = random.randrange(1, len(lines))
    lines.insert(at, lines[at])


def graft(lines: list[str], random: Random) -> None:
    """The rest of a chain that somebody else has made."""
    at = random.randrange(1, len(lines))
    lines[at:] = OTHERS[at:]


OTHERS = exported(WITNESS)
WAYS: list[Callable[[list[str], Random], None]] = [flip, renumber, remove, cut, swap, repeat, graft]


def is_found_out(lines: list[str], cluster: bytes = CLUSTER.id) -> bool:
    try:
        return bool(verify_export(lines, cluster).findings)
    except AtollError:
        return True


def test_an_export_that_nobody_touched_is_sound() -> None:
    proven = verify_export(LINES, CLUSTER.id)
    assert (proven.findings, proven.first, proven.last) == ((), 1, ENTRIES)
    assert [(witness.name, witness.sequence) for witness in proven.witnesses] == [("paris", ENTRIES)]


@pytest.mark.slow
@pytest.mark.parametrize("way", WAYS)
def test_every_change_is_found(way: Callable[[list[str], Random], None]) -> None:
    for seed in range(EDITS // len(WAYS) + 1):
        lines = list(LINES)
        way(lines, Random(seed))
        assert lines != LINES, f"seed {seed} changes nothing"
        assert is_found_out(lines), f"seed {seed}"


def test_an_export_of_another_cluster_or_of_nothing_proves_nothing() -> None:
    assert is_found_out(LINES, bytes(32))
    assert is_found_out([])
    assert is_found_out(["{}"])
    assert is_found_out(["[" * 10_000])
    assert is_found_out([LINES[0].replace("atoll-audit 1", "atoll-audit 2"), *LINES[1:]])


def test_a_receipt_that_was_taken_from_another_log_is_told() -> None:
    head = json.loads(LINES[0])
    head["passport"] = text(pack(WITNESS.passport))
    assert is_found_out([json.dumps(head), *OTHERS[1:]])
    assert SiteId(bytes.fromhex(head["site"])) == OWNER.site
