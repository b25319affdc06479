"""Only a site's own signature makes it done, and only its own key opens its envelope."""

import json
import os
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from agent.features.erasure.logic import erasure_orders as orders
from agent.features.erasure.logic.erasure_receipts import Proof, issue_receipt, verify_receipt
from agent.foundation.errors import Malformed, Refused
from agent.logic.identity.certificates import cluster_id, issue_site, make_issuer, make_root, site_id
from agent.logic.identity.claims import Claims
from agent.wire.erasure_messages import Order, Roster, SearchTerms, Statement
from agent.wire.membership_records import CertificateChain

NOW = datetime(2026, 1, 1, tzinfo=UTC)
ROOT = make_root(os.urandom, NOW)
ISSUER = make_issuer(ROOT, os.urandom, NOW)
CLUSTER = cluster_id(ROOT.certificate)


class Signer:
    def __init__(self, name, replaces=()):
        self.name = name
        self.key = Ed25519PrivateKey.generate()
        self.gossip = X25519PrivateKey.generate()
        self.id = site_id(self.key.public_key())
        self.claims = Claims(
            CLUSTER, name, "eu", "edge", "DE", (), self.gossip.public_key().public_bytes_raw(), replaces
        )
        self.passport = CertificateChain(
            (issue_site(ISSUER, self.key.public_key(), self.claims, NOW), ISSUER.certificate)
        )

    def state(self, ordered, state, at=2.0):
        return orders.sign_statement(Statement(orders.order_id(ordered.order), at, state), self.key.sign, self.passport)


HUB, KIEL, ULM = SITES = [Signer(name) for name in ("hub", "kiel", "ulm")]


def make_order(key="P7", sites=SITES):
    roster = Roster(tuple((site.name, site.id[:8]) for site in sites))
    draft = Order(CLUSTER, 1.0, SearchTerms("visits"), (), ("hub",), orders.roster_digest(roster))
    return orders.seal_order(draft, roster, [site.claims.gossip_key for site in sites], key, HUB.key, os.urandom)


def make_receipt(ordered, *statements, **changes):
    proof = Proof(ROOT.certificate, HUB.passport, 3.0, ordered.order, ordered.roster, statements)
    return json.loads(json.dumps(issue_receipt(replace(proof, **changes), HUB.key.sign)))


def test_an_envelope_opens_only_with_the_key_of_its_site():
    ordered = make_order("Müller")
    order = orders.read_order(ordered.order, CLUSTER)
    assert orders.find_secret(order, ordered.envelopes[1], [HUB.gossip, ULM.gossip]) is None
    assert orders.open_key(order, orders.find_secret(order, ordered.envelopes[1], [KIEL.gossip])) == "Müller"


def test_orders_show_neither_equal_keys_nor_their_length():
    sealed = {orders.read_order(make_order(key).order, CLUSTER).sealed_key for key in ("7", "7", "a long name")}
    assert (len(sealed), len({*map(len, sealed)})) == (3, 1)


def test_a_silent_or_unfinished_site_waits_until_it_or_its_successor_is_done():
    ordered = make_order()
    statements = [HUB.state(ordered, "done"), KIEL.state(ordered, "incomplete")]
    receipt = make_receipt(ordered, *statements)
    assert (receipt["done"], receipt["waiting"], receipt["is_complete"]) == (["hub"], ["kiel", "ulm"], False)
    statements.append(Signer("renamed", replaces=(KIEL.id,)).state(ordered, "done"))
    receipt = make_receipt(ordered, *statements, excused=(("ulm", "too old"),))
    assert (receipt["done"], receipt["not_taking_part"], receipt["is_complete"]) == (["hub", "kiel"], ["ulm"], True)


def test_a_site_that_was_revoked_before_the_order_is_named_as_not_taking_part():
    ordered = make_order(sites=[HUB])
    receipt = make_receipt(ordered, HUB.state(ordered, "done"), revoked=("nancy",))
    assert (receipt["not_taking_part"], receipt["is_complete"]) == (["nancy"], True)
    verify_receipt(receipt, CLUSTER)


def test_a_changed_or_foreign_receipt_is_refused():
    receipt = make_receipt(make_order())
    verify_receipt(receipt, CLUSTER)
    for change in ({"waiting": []}, {"note": "all done"}, {"signature": "00" * 64}, {"proof": "?"}):
        with pytest.raises((Refused, Malformed)):
            verify_receipt(receipt | change, CLUSTER)
    with pytest.raises(Refused, match="another cluster"):
        verify_receipt(receipt, bytes(32))


def test_the_issuing_site_cannot_speak_for_another_or_leave_it_out():
    ordered = make_order()
    with pytest.raises(Refused, match="not signed by kiel"):
        make_receipt(ordered, replace(HUB.state(ordered, "done"), passport=KIEL.passport))
    with pytest.raises(Refused, match="another erasure"):
        make_receipt(ordered, KIEL.state(make_order(), "done"))
    with pytest.raises(Refused, match="other sites"):
        make_receipt(ordered, roster=Roster(ordered.roster.sites[:1]))


def test_a_recovered_site_waits_until_its_new_keys_have_signed():
    ordered = make_order()
    statements = [KIEL.state(ordered, "done")]
    assert make_receipt(ordered, *statements, replaced=(KIEL.id,))["done"] == []
    statements.append(Signer("kiel", replaces=(KIEL.id,)).state(ordered, "done"))
    assert make_receipt(ordered, *statements, replaced=(KIEL.id,))["done"] == ["kiel"]
