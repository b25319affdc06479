"""Which moves are pending, which names are free, and what a moved site's certificate means."""

from dataclasses import replace
from datetime import timedelta

import pytest
from cluster_of_keys import NOW, Cluster

from agent.foundation.errors import Refused
from agent.logic.identity.certificates import read_passport
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.renewal_protocol import check_renewed, renew_myself
from agent.logic.identity.site_moves import is_pending, moved, name_clash, newest_claims
from agent.wire.documents.site_move import MOVE, SiteMove, move_name
from agent.wire.limits import ALIASES_MAX

CLUSTER = Cluster()
ROOT, SHOP = CLUSTER.root.certificate, CLUSTER.site("shop")
TO_KEHL = SiteMove(MOVE, move_name(SHOP.site), 1, "kehl", "west", "edge", "FR", ("shop",))
BEFORE = read_passport(SHOP.passport, ROOT)
AFTER = replace(BEFORE, claims=moved(SHOP.claims, TO_KEHL))


def test_a_move_is_pending_until_it_is_made_cancelled_or_overtaken():
    assert is_pending(TO_KEHL, BEFORE.claims)
    assert not is_pending(TO_KEHL, AFTER.claims)
    assert not is_pending(replace(TO_KEHL, is_active=False), BEFORE.claims)
    assert not is_pending(TO_KEHL, replace(BEFORE.claims, moves=2))
    assert is_pending(replace(TO_KEHL, region="east"), AFTER.claims)


def test_present_former_and_ordered_names_are_taken_for_other_sites_only():
    other = replace(TO_KEHL, name="0" * 32)
    assert "is called kehl" in name_clash(other, [AFTER], [])
    assert "former name shop" in name_clash(replace(other, site_name="shop"), [AFTER], [])
    assert "is being renamed" in name_clash(other, [BEFORE], [TO_KEHL])
    assert name_clash(replace(TO_KEHL, site_name="shop"), [AFTER], [TO_KEHL]) == ""


def test_the_claims_after_a_move_are_renewed_whichever_side_knows_them():
    assert newest_claims(BEFORE.claims, AFTER) == newest_claims(AFTER.claims, BEFORE) == AFTER.claims


def test_a_moved_certificate_of_the_same_second_is_refused():
    with pytest.raises(Refused, match="no newer"):
        check_renewed(BEFORE, renew_myself(CLUSTER.issuer, AFTER, NOW), CLUSTER.log(), NOW)
    later = NOW + timedelta(seconds=1)
    assert check_renewed(BEFORE, renew_myself(CLUSTER.issuer, AFTER, later), CLUSTER.log(), later).claims.moves == 1


def test_a_replaced_machine_stays_refused_after_its_replacement_is_renamed():
    broken, known = CLUSTER.site("shop"), KnownIdentities(ROOT, CLUSTER.log())
    known.admit(CLUSTER.certified(SHOP, replace(AFTER.claims, replaces=(broken.site,))), NOW)
    with pytest.raises(Refused, match="retired"):
        known.admit(broken.passport, NOW)


def test_the_longest_claims_fit_into_a_certificate():
    name = "x" * 64
    move = SiteMove(MOVE, "", 2**40, name, name, "regional", name, (name,) * ALIASES_MAX)
    claims = replace(moved(SHOP.claims, move), roles=(name,) * 8, replaces=(SHOP.site,) * 8, life_s=100_000)
    assert read_passport(CLUSTER.certified(SHOP, claims), ROOT).claims == claims


def test_a_list_with_both_names_of_a_site_names_only_that_site():
    assert AFTER.claims.is_only(("shop", "kehl"))
    assert not AFTER.claims.is_only(("shop", "bonn"))
    assert not AFTER.claims.is_only(())
