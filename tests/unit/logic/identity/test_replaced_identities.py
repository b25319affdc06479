"""New identities replace former ones of the same name, in whatever order they become known."""

from dataclasses import replace
from datetime import timedelta
from itertools import permutations

import pytest
from cluster_of_keys import NOW, Cluster, Member

from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId
from agent.logic.identity import replaced_identities
from agent.logic.identity.certificates import Identity, read_passport
from agent.logic.identity.claims import REPLACES_MAX
from agent.logic.identity.known_identities import KnownIdentities
from agent.logic.identity.replaced_identities import Retirements, predecessors
from agent.logic.identity.trust_log import TrustLog
from agent.logic.identity.trust_log_signing import sign_revocation

CLUSTER = Cluster()
ROOT = CLUSTER.root.certificate


def joined(name: str, *former: Member, days: float = 0.0) -> Member:
    """A site whose certificate replaces ``former``."""
    site = CLUSTER.site(name)
    claims = replace(site.claims, replaces=tuple(keys.site for keys in former))
    passport = CLUSTER.certified(site, claims, NOW + timedelta(days=days))
    return replace(site, claims=claims, passport=passport)


def identity(member: Member) -> Identity:
    return read_passport(member.passport, ROOT)


def roll_with(log: TrustLog, *members: Member) -> KnownIdentities:
    identities = KnownIdentities(ROOT, log)
    for member in members:
        try:
            identities.admit(member.passport, NOW)
        except Refused:
            continue
    return identities


def test_a_reinstalled_site_retires_its_former_identity_in_any_order() -> None:
    old, other = joined("edge"), joined("hub")
    new = joined("edge", old)
    for order in permutations((old, new, other)):
        identities = roll_with(CLUSTER.log(), *order)
        assert set(identities) == {new.site, other.site}
        assert identities.get(old.site) is None
        assert identities.passport(old.site) is None
        assert identities.gossip_key(old.site) is None
        assert identities.named("edge") == (new.site,)
        assert identities.retired() == {old.site}
        assert identities.is_gone(old.site)
        assert not identities.is_gone(new.site)
        with pytest.raises(Refused, match="is retired; a new site joined under its name"):
            identities.admit(old.passport, NOW)


def test_a_certificate_retires_nobody_of_another_name() -> None:
    hub = joined("hub")
    liar = joined("edge", hub)
    for order in permutations((hub, liar)):
        identities = roll_with(CLUSTER.log(), *order)
        assert set(identities) == {hub.site, liar.site}
        assert identities.retired() == frozenset()


def test_an_identity_cannot_retire_itself() -> None:
    site = joined("edge")
    claims = replace(site.claims, replaces=(site.site,))
    identities = roll_with(CLUSTER.log(), replace(site, passport=CLUSTER.certified(site, claims)))
    assert set(identities) == {site.site}


def test_the_site_of_a_stolen_token_retires_nobody_once_it_is_revoked() -> None:
    log = CLUSTER.log()
    old = joined("edge")
    thief = joined("edge", old)
    identities = roll_with(log, old, thief)
    assert set(identities) == {thief.site}
    log.append(sign_revocation(log, thief.site, "stolen token", CLUSTER.admin, NOW))
    assert set(identities) == {old.site}
    assert identities.retired() == frozenset()


def test_a_retired_identity_stays_retired_when_the_new_passport_has_ended() -> None:
    old = joined("edge")
    new = joined("edge", old)
    identities, later = KnownIdentities(ROOT, CLUSTER.log()), NOW + timedelta(days=30)
    for member in (new, old):
        with pytest.raises(Refused):
            identities.admit(member.passport, later)
    assert old.site in identities.retired()


def test_a_name_that_was_reinstalled_again_and_again_has_one_holder() -> None:
    sites = [joined("edge")]
    for number in range(1, 4):
        known = [identity(site) for site in sites]
        fresh = CLUSTER.site("edge")
        replaces = predecessors("edge", known, fresh.site)
        claims = replace(fresh.claims, replaces=replaces)
        passport = CLUSTER.certified(fresh, claims, NOW + timedelta(minutes=number))
        sites.append(replace(fresh, claims=claims, passport=passport))
    # Only the first and the last are seen here: what lies between is named by the last.
    identities = roll_with(CLUSTER.log(), sites[-1], sites[0])
    assert set(identities) == {sites[-1].site}
    assert identities.retired() == {site.site for site in sites[:-1]}


def test_predecessors_are_of_that_name_the_latest_first_and_bounded() -> None:
    former = [joined("edge", days=float(day)) for day in range(REPLACES_MAX + 3)]
    known = [*(identity(keys) for keys in former), identity(joined("hub"))]
    found = predecessors("edge", known, SiteId(bytes(32)))
    assert found == tuple(keys.site for keys in reversed(former))[:REPLACES_MAX]
    assert predecessors("edge", known, former[-1].site)[0] == former[-2].site
    assert predecessors("nobody", known, SiteId(bytes(32))) == ()


def test_what_is_remembered_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replaced_identities, "RETIRED_MAX", 3)
    found = Retirements()
    old = joined("edge")
    for _ in range(5):
        old = joined("edge")
        found.learn(identity(joined("edge", old)))
    assert len(list(found)) == 3
    for _ in range(REPLACES_MAX + 2):
        found.learn(identity(joined("edge", old)))
    assert found.replacement(identity(old), ()) is not None


def test_renewed_passports_are_told_once() -> None:
    site = joined("edge")
    identities = roll_with(CLUSTER.log(), site)
    assert identities.take_renewed() == frozenset()
    identities.admit(CLUSTER.certified(site, site.claims, NOW + timedelta(hours=1)), NOW + timedelta(hours=1))
    assert identities.take_renewed() == {site.site}
    assert identities.take_renewed() == frozenset()
