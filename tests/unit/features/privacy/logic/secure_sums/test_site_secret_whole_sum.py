"""Masks cancel exactly, and open for the survivors' sum only."""

from dataclasses import replace
from itertools import combinations
from random import Random

import pytest

from agent.features.privacy.logic.secure_sums import shamir
from agent.features.privacy.logic.secure_sums.cohort import Cohort, threshold_of
from agent.features.privacy.logic.secure_sums.envelopes import Envelope, SitesAtFault, Tally, opening_masks, tally_of
from agent.features.privacy.logic.secure_sums.masks import Stream, key_stream, masked, numbers_of, row_of
from agent.features.privacy.logic.secure_sums.site_secret import SiteSecret, public_key
from agent.foundation.errors import Malformed
from agent.wire.messagepack_codec import pack, unpack

WIDTHS = (1, 4, 8, 40, 2)


def secrets_of(count):
    return [Random(place).randbytes(32) for place in range(count)]


def sites_of(count, context=b"sum"):
    cohort = Cohort(context, tuple(map(public_key, secrets_of(count))), threshold_of(count, 1))
    return [SiteSecret(secret, cohort) for secret in secrets_of(count)]


def numbers_at(place):
    rng = Random(place)
    return [rng.randrange(-(1 << 8 * width - 7), 1 << 8 * width - 7) for width in WIDTHS]


def envelope_of(site):
    row = masked(row_of(numbers_at(site.place), WIDTHS), site.masks(), Stream.FIGURES)
    return Envelope(site.sealed_shares(), row)


def tallied(sites, survivors):
    envelopes = [(place, envelope_of(sites[place])) for place in survivors]
    return unpack(Tally, pack(tally_of(sites[0].cohort, envelopes, sum(WIDTHS))))


def released(sites, tally):
    return {site.place: site.release(tally.survivors, tally.boxes_for(site.place)) for site in sites}


def opened(cohort, tally, shares):
    masks = opening_masks(cohort, tally, shares)
    return numbers_of(masked(tally.figures, masks, Stream.FIGURES), WIDTHS)


def sum_of(places):
    return [sum(column) for column in zip(*map(numbers_at, places), strict=True)]


@pytest.mark.parametrize(("count", "dropouts"), [(3, 0), (4, 1), (7, 2), (16, 5), (16, 7)])
def test_the_sum_is_exact_whichever_sites_release_their_shares(count, dropouts):
    sites, rng = sites_of(count), Random(count)
    cohort, survivors = sites[0].cohort, rng.sample(range(count), count - dropouts)
    tally = tallied(sites, survivors)
    shares = released(sites, tally)
    for _ in range(3):
        some = dict(rng.sample(sorted(shares.items()), cohort.threshold))
        assert opened(cohort, tally, some) == sum_of(survivors)
    some.popitem()
    with pytest.raises(Malformed, match="do not open"):
        opened(cohort, tally, some)


def test_what_is_released_opens_no_seed_between_survivors_and_none_of_a_dropout_s_own():
    sites, survivors = sites_of(6), (0, 2, 3, 5)
    tally = tallied(sites, survivors)
    known = {opening.seed for opening in opening_masks(sites[0].cohort, tally, released(sites, tally))}
    for site in sites:
        for other, mask in enumerate(site.masks()):
            alive = (site.place in survivors) + (other in survivors)
            assert (mask.seed in known) == (alive == (2 if other == site.place else 1))


def test_another_spelling_of_a_survivor_s_key_does_not_give_its_seeds():
    secrets = secrets_of(3)
    keys = [*map(public_key, secrets)]
    keys.append(keys[1][:-1] + bytes([keys[1][-1] | 0x80]))  # X25519 ignores the highest bit
    masks = SiteSecret(secrets[0], Cohort(b"sum", tuple(keys), 3)).masks()
    assert len({mask.seed for mask in masks}) == 4


def test_every_step_gives_the_same_bytes_again_and_others_in_another_cohort():
    first, again, other = sites_of(3)[1], sites_of(3)[1], sites_of(3, b"next")[1]
    assert envelope_of(first) == envelope_of(again)
    assert not {mask.seed for mask in first.masks()} & {mask.seed for mask in other.masks()}
    assert first.masks()[0].seed.hex() not in repr(first.masks())


def test_shares_that_were_sealed_for_another_cohort_or_site_name_their_sender():
    sites = sites_of(4)
    boxes = tallied(sites, range(4)).boxes_for(0)
    boxes[1] = sites_of(4, b"next")[1].sealed_shares().boxes[0]
    boxes[3] = sites[0].sealed_shares().boxes[3]  # its own, sent back
    with pytest.raises(SitesAtFault) as fault:
        sites[0].release(range(4), boxes)
    assert fault.value.places == (1, 3)


@pytest.mark.parametrize("survivors", [(0, 1), (0, 1, 1), (0, 1, 4)])
def test_nothing_is_released_for_too_few_survivors(survivors):
    with pytest.raises(Malformed, match="not 3 sites of the cohort"):
        sites_of(4)[0].release(survivors, [b""] * len(survivors))


def test_wrong_shares_are_left_out_while_enough_others_are_there():
    sites = sites_of(9)
    tally = tallied(sites, range(1, 9))
    shares = released(sites, tally)
    shares[0], shares[2], shares[3] = b"short", shares[4], shares[3][:-1] + b"?"
    assert opened(sites[0].cohort, tally, shares) == sum_of(range(1, 9))
    del shares[8]
    with pytest.raises(Malformed, match="do not open"):
        opened(sites[0].cohort, tally, shares)


def test_envelopes_of_another_size_name_their_senders():
    sites = sites_of(4)
    envelopes = [envelope_of(site) for site in sites]
    envelopes[1] = replace(envelopes[1], figures=b"1")
    envelopes[2] = envelope_of(sites_of(3)[2])
    with pytest.raises(SitesAtFault) as fault:
        tally_of(sites[0].cohort, enumerate(envelopes), sum(WIDTHS))
    assert fault.value.places == (1, 2)


def test_a_site_refuses_a_cohort_that_would_not_protect_it():
    secret, keys = secrets_of(1)[0], sites_of(4)[0].cohort.keys
    for some, threshold in [(keys[1:], 3), ((*keys, keys[1]), 4), (keys, 2), (keys, 5)]:
        with pytest.raises(Malformed):
            SiteSecret(secret, Cohort(b"sum", some, threshold))
    with pytest.raises(SitesAtFault, match="unusable"):
        SiteSecret(secret, Cohort(b"sum", (*keys, bytes(32)), 4))


def test_any_threshold_of_shares_gives_the_seed_and_fewer_do_not():
    seed = b"\xff" * 32
    shares = shamir.split(seed, 6, 4, Random(1).randbytes)
    for size in (3, 4, 5):
        for group in combinations(range(6), size):
            found = shamir.combine(shamir.factors_of(group), [shares[place] for place in group])
            assert (found == seed) == (size >= 4)


def test_the_key_stream_is_aes_256_and_each_purpose_has_its_own():
    # AES-256 of a block of zeros under a key of zeros.
    assert key_stream(bytes(32), Stream.WORDS).update(bytes(16)).hex() == ("dc95c078a2408989ad48a21492842087")
    assert len({key_stream(bytes(32), stream).update(bytes(16)) for stream in Stream}) == len(Stream)


def test_a_row_holds_the_extremes_of_each_width_and_no_more():
    extremes = [-128, 2**31 - 1, -(2**63), -1, 32_767]
    assert numbers_of(row_of(extremes, WIDTHS), WIDTHS) == extremes
    for number in (128, -129):
        with pytest.raises(OverflowError):
            row_of([number], [1])
