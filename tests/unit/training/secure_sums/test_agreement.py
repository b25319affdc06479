"""What a site agrees to in a secure sum; the simulator tries the same rules with a lying aggregator."""

from dataclasses import replace
from hashlib import sha512

import pytest

from agent.foundation.errors import Malformed
from agent.foundation.ids import Digest, SiteId
from agent.training.secure_sums.agreement import OwnVector, SumMember, SumMemory, Terms
from agent.training.secure_sums.cohort import threshold_of
from agent.wire.mesh_calls import Declined
from agent.wire.messagepack_codec import pack, unpack
from agent.wire.secure_sum_messages import SumCohort, SumRefused, SurvivorsSigned

BASE = Digest(bytes(32))
TERMS = Terms("statistics", colluders=1, sites_min=3)


class Hashing:
    def __init__(self, me: SiteId) -> None:
        self._me = me

    def sign(self, body: bytes) -> bytes:
        return sha512(self._me + body).digest()

    def is_signed_by(self, site: SiteId, body: bytes, signature: bytes) -> bool:
        return signature == sha512(site + body).digest()


def sites(count: int, terms: Terms = TERMS, round_: int = 1) -> tuple[list[SumMember], SumCohort]:
    members = []
    for number in range(count):
        me = SiteId(bytes([number]) * 32)
        vector = OwnVector(round_, BASE, b"key %d" % number, 10 + number)
        members.append(SumMember(me, Hashing(me), terms, SumMemory(vector)))
    return members, terms.cohort(round_, BASE, (one.offer() for one in members))


def signatures(members: list[SumMember], cohort: SumCohort, survivors: tuple[SiteId, ...]) -> list:
    signed = [one.sign(cohort, survivors) for one in members]
    assert all(isinstance(one, SurvivorsSigned) for one in signed)
    return signed


def test_any_threshold_of_the_cohort_opens_the_sum_also_with_a_dropout_among_it() -> None:
    members, cohort = sites(5)
    survivors = cohort.sites[:4]
    signed = signatures(members[1:], cohort, survivors)
    assert [one.release(cohort, survivors, signed) for one in members] == [None] * 5


def test_only_signatures_of_different_sites_of_the_cohort_for_this_set_count() -> None:
    members, cohort = sites(5)
    three = signatures(members[:3], cohort, cohort.sites)
    (of_other_set,) = signatures(members[3:4], cohort, cohort.sites[:4])
    outsider = SiteId(b"x" * 32)
    statement = (
        b"atoll secure sum survivors 1\0" + members[0].memory.pledge.cohort + b"".join(cohort.sites)
    )
    assert Hashing(three[0].site).sign(statement) == three[0].signature
    of_outsider = SurvivorsSigned(outsider, Hashing(outsider).sign(statement))
    for fourth in (three[0], of_other_set, of_outsider, replace(three[0], site=cohort.sites[4])):
        assert isinstance(members[0].release(cohort, cohort.sites, [*three, fourth]), Declined)


@pytest.mark.parametrize(
    "changes",
    [{"name": "other"}, {"colluders": 2}, {"sites_min": 2}, {"round": 2}, {"base": b"b" * 32}],
    ids=str,
)
def test_a_cohort_with_other_terms_is_refused(changes: dict) -> None:
    members, cohort = sites(5)
    assert isinstance(members[0].join(replace(cohort, **changes)), SumRefused)
    assert members[0].join(cohort) is None


@pytest.mark.parametrize("changes", [{"key": b"the aggregator's"}, {"weight": 1}], ids=str)
def test_a_cohort_in_which_another_sites_key_or_weight_was_changed_is_not_joined(
    changes: dict,
) -> None:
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
    assert isinstance(
        members[0].join(replace(cohort, keys=(*cohort.keys[:3], earlier.keys[3]))), Declined
    )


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
    assert isinstance(
        site.join(TERMS.cohort(1, BASE, (one.offer() for one in members))), SumRefused
    )
    assert (site.join(cohort), site.key) == (None, b"key 0")
    site.leave()
    assert isinstance(site.sign(cohort, cohort.sites), SumRefused)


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
