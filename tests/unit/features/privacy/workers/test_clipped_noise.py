import io
from dataclasses import replace

import numpy as np
import pytest

from agent.features.privacy.logic.budget.plan import plan_for
from agent.features.privacy.workers.clipped_noise import TOO_LARGE, noised
from agent.foundation.errors import Malformed
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job, Privacy
from agent.workers.aggregation.parameter_files import Parameters, Stored, parse, write
from tests.unit.workers import recipes_bench


def job(sites_min: int = 2, **privacy: object) -> Job:
    return replace(recipes_bench.JOB, sites_min=sites_min, privacy=Privacy(epsilon=3.0, clip=0.5, **privacy))


def stored(**tensors: object) -> Stored:
    write(Parameters("a", {name: np.float32(tensor) for name, tensor in tensors.items()}), file := io.BytesIO())
    return parse(file.getvalue())


def joined(parts: object) -> memoryview:
    return memoryview(np.float32(parts).tobytes())


def test_each_change_is_clipped_over_all_tensors_and_one_that_is_not_finite_counts_as_none() -> None:
    parts = joined([[1.1, 2], [31, 42], [np.nan, 2], [1, -np.inf], [1, -3e38]])
    made = noised(job(unit="shard", shards=5), stored(a=[1], b=[[2]]), parts, is_noiseless=True)
    assert made.outline() == {"a": (1,), "b": (1, 1)}
    assert made.tensors["a"][0] == pytest.approx(1 + (0.1 + 0.3) / 5)
    assert made.tensors["b"][0, 0] == pytest.approx(2 + (0.4 - 0.5) / 5)


@pytest.mark.parametrize(
    ("given", "times_clip"),
    [
        (job(unit="site"), 1),
        (job(12, unit="site"), 1),
        (job(unit="shard", shards=4), 2 / 4),
        (job(12, unit="site", secure_sum=True, colluders=3), 1 / 3),
    ],
)
def test_the_noise_covers_one_unit_and_is_shared_only_under_a_secure_sum(given: Job, times_clip: float) -> None:
    zeros = np.zeros(100_000)
    made = noised(given, stored(a=zeros), joined([zeros] * given.privacy.parts)).tensors["a"]
    assert made.std() == pytest.approx(plan_for(given, 1).noise * 0.5 * times_clip, rel=0.02)


def test_parameters_that_would_round_a_share_of_the_noise_away_are_refused() -> None:
    with pytest.raises(AttemptFailed, match=TOO_LARGE):
        noised(job(12, unit="site", secure_sum=True), stored(a=[1e9]), joined([1e9]))


def test_a_missing_part_is_refused() -> None:
    with pytest.raises(Malformed):
        noised(job(unit="shard", shards=2), stored(a=[1]), joined([1]))
