"""Masked updates add up to the weighted mean."""

from functools import reduce

import numpy as np
import pytest

from agent.features.privacy.logic.secure_sums.envelopes import opening_masks
from agent.features.privacy.logic.secure_sums.masks import added
from agent.features.privacy.workers import masking
from agent.foundation.errors import Malformed
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import Parameters, parse
from tests.unit.features.privacy.logic.secure_sums.test_site_secret_whole_sum import released, sites_of, tallied
from tests.unit.workers.stored_parameters import content, made, stored

SIZE = masking.BLOCK_WORDS + 1001
WEIGHTS = (60_000, 1, 2**33, 2**34, 2**34)


def parameters(seed, *, has_controls=True):
    rng = np.random.default_rng(seed)
    tensors = {
        "a.weight": rng.uniform(-4, 4, SIZE),
        "b.running_var": rng.uniform(1, 2, 3) * (1e-9, 1, 1e14),
        "c.bias": rng.uniform(96, 104, 7),
    }
    if has_controls:
        tensors["~control/a.weight"] = rng.uniform(-8, 8, 5)
    return stored(Parameters("m", {name: tensor.astype(np.float32) for name, tensor in tensors.items()}))


def masked(update, base, share, masks):
    words = np.empty(update.values.size, np.uint32)
    return words, masking.mask(update, base, 8.0, share, masks, words)


def mean_from(sums, masks, like, base, share):
    out = parse(bytearray(content(like)))
    words, wide = reduce(np.add, (part for part, _ in sums)), reduce(added, (part for _, part in sums))
    masking.unmask(words, wide, masks, base, 8.0, share, out)
    return out


def test_the_mean_has_the_bytes_of_one_without_masks_and_is_close_to_the_real_one():
    sites, survivors, base = sites_of(5), (0, 1, 3, 4), parameters(9, has_controls=False)
    updates, shares = [parameters(seed) for seed in range(5)], np.divide(WEIGHTS, sum(WEIGHTS))
    hidden = [masked(updates[n], base, shares[n], sites[n].masks()) for n in survivors]
    plain = [masked(updates[n], base, shares[n], ()) for n in survivors]
    tally, share = tallied(sites, survivors), shares[list(survivors)].sum()
    masks = opening_masks(sites[0].cohort, tally, released(sites, tally))
    mean = mean_from(hidden, masks, updates[0], base, share)
    assert mean.content == mean_from(plain, (), updates[0], base, share).content
    for name, found in mean.tensors.items():
        real = sum(updates[n].tensors[name].astype(float) * shares[n] / share for n in survivors)
        error = 0 if "running" in name else 2e-8
        np.testing.assert_allclose(found, real, rtol=6e-8, atol=error)
    bits = np.unpackbits((hidden[1][0] ^ plain[1][0]).view(np.uint8)).reshape(-1, 32)
    assert np.abs(bits.mean(0) - 0.5).max() < 0.02


def test_the_largest_changes_of_all_sites_together_do_not_overflow():
    base, update = made(0, 0), made(8, -8)
    sums = [masked(update, base, 1 / 63, ())] * 63
    np.testing.assert_allclose(mean_from(sums, (), update, base, 1.0).values, (8, -8), rtol=1e-7)


def test_a_larger_change_is_refused_by_the_tensor_s_name_without_its_value():
    with pytest.raises(AttemptFailed, match="tensor 'w' has changed by more than 8") as error:
        masking.check_range(made(1, 77.25), made(1, 1), 8.0)
    assert "77" not in error.value.summary
    masking.check_range(made(1, 77.25), made(1, 1), 128.0)


@pytest.mark.parametrize("name", ["w", "running_var"])
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_values_that_are_not_finite_are_refused(name, value):
    base, update = (stored(Parameters("m", {name: np.float32([0, number])})) for number in (0, value))
    with pytest.raises(Malformed, match=f"'{name}' is not finite"):
        masking.check_range(update, base, 8.0)


def test_a_sum_of_another_size_is_refused():
    with pytest.raises(Malformed, match="size of the parameters"):
        mean_from([masked(made(1), made(1), 1.0, ())], (), made(1, 2), made(1, 2), 1.0)
