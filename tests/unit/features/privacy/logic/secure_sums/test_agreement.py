"""What a site agrees to in a secure sum; the simulator tries the same rules with a lying aggregator."""

from dataclasses import replace
from hashlib import sha512

import pytest

from agent.features.privacy.logic.secure_sums.agreement import REPEATED, CohortRequirements, SumMember
from agent.features.privacy.logic.secure_sums.cohort import threshold_of
from agent.features.privacy.logic.secure_sums.metric_rows import RoundKey
from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.state.sum_memory import OTHER_TERMS, OwnVector, SumMemory
from agent.wire.mesh_calls import Declined
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import SumCohort, SumRefused, SurvivorsSigned

BASE = Digest(bytes(32))
TERMS = CohortRequirements("statistics", colluders=1, sites_min=3)


class Hashing:
    def __init__(self, me: SiteId) -> None:
        self._me = me

    def sign(self, body: bytes) -> bytes:
        return sha512(self._me + body).digest()

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        return signature == sha512(site + body).digest()


def sites(count: int, terms: CohortRequirements = TERMS, round_: int = 1) -> tuple[list[SumMember], SumCohort]:
    members = []
    for number in range(count):
        me = SiteId(bytes([number]) * 32)
        vector = OwnVector(round_, BASE, b"key %d" % number, 10 + number)
        members.append(SumMember(me, Hashing(me), terms, SumMemory(vector)))
    return members, terms.cohort(round_, BASE, (member.offer() for member in members))


def signatures(members: list[SumMember], cohort: SumCohort, survivors: tuple[SiteId, ...]) -> list:
    signed = [member.sign(cohort, survivors) for member in members]
    assert all(isinstance(reply, SurvivorsSigned) for reply in signed)
    return signed


def test_any_threshold_of_the_cohort_opens_the_sum_also_with_a_dropout_among_it() -> None:
    members, cohort = sites(5)
    survivors = cohort.sites[:4]
    signed = signatures(members[1:], cohort, survivors)
    assert [member.release(cohort, survivors, signed) for member in members] == [None] * 5


def test_only_signatures_of_different_sites_of_the_cohort_for_this_set_count() -> None:
    members, cohort = sites(5)
    three = signatures(members[:3], cohort, cohort.sites)
    (of_other_set,) = signatures(members[3:4], cohort, cohort.sites[:4])
    outsider = SiteId(b"x" * 32)
    statement = b"atoll secure sum survivors 1\0" + members[0].memory.pledge.cohort + b"".join(cohort.sites)
    assert Hashing(three[0].site).sign(statement) == three[0].signature
    of_outsider = SurvivorsSigned(outsider, Hashing(outsider).sign(statement))
    for fourth in (three[0], of_other_set, of_outsider, replace(three[0], site=cohort.sites[4])):
        assert isinstance(members[0].release(cohort, cohort.sites, [*three, fourth]), Declined)


@pytest.mark.parametrize(
    "changes", [{"name": "other"}, {"colluders": 2}, {"sites_min": 2}, {"round": 2}, {"base": b"b" * 32}], ids=str
)
def test_a_cohort_with_other_terms_is_refused(changes: dict) -> None:
    members, cohort = sites(5)
    assert isinstance(members[0].join(replace(cohort, **changes)), SumRefused)
    assert members[0].join(cohort) is None


@pytest.mark.parametrize("changes", [{"key": b"the aggregator's"}, {"weight": 1}], ids=str)
def test_a_cohort_in_which_another_sites_key_or_weight_was_changed_is_not_joined(changes: dict) -> None:
    members, cohort = sites(4)
    keys = (*cohort.keys[:3], replace(cohort.keys[3], **changes))
    assert isinstance(members[0].join(replace(cohort, keys=keys)), Declined)
    assert members[0].memory.pledge is None


def test_a_dropout_signs_without_checking_the_keys_but_never_masks_for_them() -> None:
    members, cohort = sites(4)
    forged = replace(cohort, keys=(*cohort.keys[:3], replace(cohort.keys[3], key=b"forged")))
    assert isinstance(members[0].sign(forged, forged.sites[1:]), SurvivorsSigned)
    assert isinstance(members[0].join(forged), Declined)
    assert isinstance(members[0].join(cohort), SumRefused)


def test_a_key_of_an_earlier_round_is_not_accepted() -> None:
    members, cohort = sites(4, round_=2)
    _, earlier = sites(4)
    assert isinstance(members[0].join(replace(cohort, keys=(*cohort.keys[:3], earlier.keys[3]))), Declined)


def test_too_few_sites_are_refused_as_cohort_and_as_survivors() -> None:
    members, cohort = sites(2)
    assert members[0].join(cohort) == SumRefused("the cohort is too small")
    members, cohort = sites(7, replace(TERMS, sites_min=6))
    five = cohort.sites[:5]
    assert len(five) == cohort.threshold
    for survivors in (five, (*five, five[-1]), (*five, SiteId(b"x" * 32))):
        assert isinstance(members[0].sign(cohort, survivors), SumRefused)


def test_sites_that_share_noise_refuse_unequal_weights() -> None:
    members, cohort = sites(4, replace(TERMS, has_equal_weights=True))
    assert members[0].join(cohort) == SumRefused("the weights of the cohort differ")


def test_a_new_vector_does_not_free_a_site_for_a_second_cohort_of_the_round() -> None:
    members, cohort = sites(4)
    site = members[0]
    assert site.join(cohort) is None
    site.keep(OwnVector(1, BASE, b"trained again", 10))
    assert isinstance(site.join(TERMS.cohort(1, BASE, (member.offer() for member in members))), SumRefused)
    assert (site.join(cohort), site.key) == (None, b"key 0")
    site.leave()
    assert isinstance(site.sign(cohort, cohort.sites), SumRefused)


@pytest.mark.parametrize(("named", "objection"), [(b"ours", None), (b"", None), (b"other", SumRefused(OTHER_TERMS))])
def test_a_site_joins_no_key_that_names_other_terms(named: bytes, objection: SumRefused | None) -> None:
    members, _ = sites(4, terms := replace(TERMS, digest=b"ours"))
    for member, digest in zip(members, (b"ours", b"ours", b"ours", named), strict=True):
        member.keep(OwnVector(1, BASE, pack(RoundKey(bytes(32), terms=digest)), 1))
    assert members[0].join(terms.cohort(1, BASE, (member.offer() for member in members))) == objection


def in_next_round(members: list[SumMember]) -> SumCohort:
    """A cohort for the same parameters, after each site's memory has been on disk."""
    for member in members:
        member.memory = unpack(SumMemory, pack(member.memory))
        member.keep(OwnVector(2, BASE, b"trained again", 10))
    return TERMS.cohort(2, BASE, (member.offer() for member in members))


def test_the_same_parameters_are_summed_again_only_by_the_same_sites() -> None:
    members, cohort = sites(5)
    signatures(members, cohort, cohort.sites)
    assert members[0].join(in_next_round(members[:4])) == SumRefused(REPEATED, 2)
    again = in_next_round(members)
    assert members[0].join(again) is None
    assert isinstance(members[0].sign(again, again.sites[:4]), SumRefused)
    signatures(members, again, again.sites)


def test_a_sum_that_a_site_has_not_signed_is_repeated_unless_a_recovery_hides_its_fate() -> None:
    members, cohort = sites(5)
    assert [member.join(cohort) for member in members] == [None] * 5
    again, members[1].recoveries = in_next_round(members[:4]), 1
    assert [member.join(again) for member in members[:2]] == [None, SumRefused(REPEATED, 2)]


def test_signing_before_masking_does_not_get_around_the_size_that_a_site_needs() -> None:
    members, cohort = sites(7)
    survivors = cohort.sites[:5]
    signed = signatures(members, cohort, survivors)
    assert members[0].join(cohort, survivors_min=6) is None
    assert isinstance(members[0].release(cohort, survivors, signed), SumRefused)


def test_a_site_that_is_listed_twice_does_not_decode() -> None:
    _, cohort = sites(4)
    object.__setattr__(cohort, "keys", (*cohort.keys, cohort.keys[-1]))
    with pytest.raises(Malformed):
        unpack(SumCohort, pack(cohort))


@pytest.mark.parametrize("colluders", [1, 2, 5])
def test_shares_and_signatures_have_the_same_threshold(colluders: int) -> None:
    for count in range(colluders + 2, 20):
        _, cohort = sites(count, replace(TERMS, colluders=colluders))
        assert cohort.threshold == threshold_of(count, colluders) <= count
        assert 2 * cohort.threshold - count > colluders
