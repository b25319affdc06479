"""Limits and names, at one issuer and between several."""

from dataclasses import replace

import pytest

from agent.foundation.errors import Busy, Refused, UsageError
from agent.foundation.ids import SiteId
from agent.logic.identity.enrolment.admissions import (
    COLLECT_S,
    Admission,
    Admissions,
    AdmissionTerms,
    check_pattern,
    keys_in_force,
    revocation_of,
)
from agent.wire.catalog_documents import EnrolmentKey

KEY = EnrolmentKey("enrolment", "shops", b"k" * 32, "shop-*", "south", "edge", "FR", (), 2, 1000)
TERMS = AdmissionTerms.of_key(KEY, 0.0)


def machine(number: int, **more: object) -> Admission:
    made = Admission(KEY.public_key, SiteId(bytes([number]) * 32), f"shop-{number}", float(number))
    return replace(made, **more)


def test_a_key_ends_by_time_and_by_revocation() -> None:
    with pytest.raises(Refused, match="has expired"):
        AdmissionTerms.of_key(KEY, 1001.0)
    with pytest.raises(Refused, match="is revoked"):
        AdmissionTerms.of_key(replace(KEY, is_active=False), 0.0)


def test_a_change_from_across_a_partition_does_not_revive_a_revoked_key() -> None:
    changed, other = replace(KEY, limit=9), replace(KEY, name="other", public_key=b"o" * 32)
    found = keys_in_force([revocation_of(KEY), changed, other])
    assert found == [replace(changed, is_active=False), other]


def test_the_limit_counts_each_machine_once_wherever_it_was_admitted() -> None:
    known = Admissions([machine(1), machine(1, name="shop-one"), machine(9, key=b"o" * 32)])
    known.check(machine(2), TERMS, ())
    known.add(machine(2, is_own=False))
    with pytest.raises(Refused, match="used up"):
        known.check(machine(3), TERMS, ())
    known.check(machine(2), TERMS, ())
    assert known.named("shop-1", 5.0) == []


def test_two_issuers_do_not_both_give_the_last_place_or_one_name() -> None:
    Admissions().check(machine(1), TERMS, (), [machine(2)])
    with pytest.raises(Busy):
        Admissions([machine(3)]).check(machine(1), TERMS, (), [machine(2)])
    with pytest.raises(Busy):
        Admissions().check(machine(1), TERMS, (), [machine(2, name="shop-1")])


@pytest.mark.parametrize("name", ["hub", "shop-A", "shop-../x", "myshop-1", "shop-" + "x" * 60])
def test_a_name_must_fit_the_pattern(name: str) -> None:
    with pytest.raises(UsageError, match="cannot be used"):
        Admissions().check(machine(1, name=name), TERMS, ())


def test_a_name_is_taken_from_a_site_only_on_purpose() -> None:
    with pytest.raises(UsageError, match="is taken"):
        Admissions().check(machine(1), TERMS, [machine(2).site])
    Admissions().check(machine(1, replaces=True), TERMS, [machine(2).site])


def test_only_an_own_recent_admission_with_the_same_key_gives_a_certificate() -> None:
    one, copied = machine(1), machine(2, is_own=False)
    known = Admissions([one, copied])
    assert known.to_collect(one.key, one.site, 5.0) == one
    assert known.to_collect(b"o" * 32, one.site, 5.0) is None
    assert known.to_collect(one.key, one.site, COLLECT_S + 5.0) is None
    assert known.to_collect(copied.key, copied.site, 5.0) is None
    known.add(machine(3, name=one.name, replaces=True))
    assert known.to_collect(one.key, one.site, 5.0) is None


@pytest.mark.parametrize("names", ["shop", "*-*", "Shop-*", "-*", "s" * 57 + "*", "shop-[0-9]*"])
def test_a_pattern_must_give_names(names: str) -> None:
    with pytest.raises(UsageError, match="not a pattern"):
        check_pattern(names)
