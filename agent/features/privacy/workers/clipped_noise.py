"""Clips the changes of a site's parts, and adds noise to their sum.

This gives differential privacy that holds even against the job's code.

The contents of the parts must not decide whether this step fails. A change that is not finite therefore counts as zero.
"""

import math

import numpy as np

from agent.features.privacy.logic.budget.noise_shares import STEPS_MIN, site_deviation
from agent.features.privacy.workers.system_noise import add_noise
from agent.foundation.errors import Malformed
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import Floats, Parameters, Stored, max_magnitude

TOO_LARGE = "the round's parameters are so large that float32 would round the noise away"
BLOCK_VALUES = 1 << 20
"""Values that are float64 at a time, so that only the result takes memory for the whole model."""


def noised(job: Job, base: Stored, parts: memoryview, *, is_noiseless: bool = False) -> Parameters:
    """Return ``base`` plus the noisy mean of the clipped changes.

    ``parts``: the trained values of each shard in turn, or those of the whole site.

    Raises:
        Malformed: their size does not fit.
        AttemptFailed: ``base`` is too large for the noise.
    """
    count, clip = job.privacy.parts, job.privacy.clip
    if len(parts) != count * base.values.nbytes:
        raise Malformed(f"{len(parts)} bytes are not {count} times the round's parameters")
    deviation = site_deviation(job)
    if job.privacy.secure_sum and max_magnitude(base.values) * 2.0**-23 * STEPS_MIN > deviation / count:
        raise AttemptFailed(TOO_LARGE, mend="raise clip", summary=TOO_LARGE, cause="code")
    blocks = [slice(at, at + BLOCK_VALUES) for at in range(0, len(base.values), BLOCK_VALUES)]
    trained = np.frombuffer(parts, "<f4").reshape(count, -1)
    norms = [_distance(values, base.values, blocks) for values in trained]
    made = np.empty_like(base.values)
    for at in blocks:
        start = base.values[at]
        total = np.zeros(len(start))
        for values, norm in zip(trained, norms, strict=True):
            if math.isfinite(norm):
                total += np.subtract(values[at], start, dtype=np.float64) * (clip / max(norm, clip))
        if not is_noiseless:
            add_noise(total, deviation)
        made[at] = start + total / count
    ends = np.cumsum([tensor.size for tensor in base.tensors.values()])
    tensors = zip(base.tensors.items(), np.split(made, ends[:-1]), strict=True)
    return Parameters(base.label, {name: tensor.reshape(like.shape) for (name, like), tensor in tensors})


def _distance(values: Floats, base: Floats, blocks: list[slice]) -> float:
    with np.errstate(invalid="ignore"):
        changes = (np.subtract(values[at], base[at], dtype=np.float64) for at in blocks)
        return math.sqrt(sum(change @ change for change in changes))
