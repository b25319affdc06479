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
from agent.workers.aggregation.parameter_files import Parameters, Stored, max_magnitude

TOO_LARGE = "the round's parameters are so large that float32 would round the noise away"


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
    total = np.zeros(len(base.values))
    with np.errstate(invalid="ignore"):
        for values in np.frombuffer(parts, "<f4").reshape(count, -1):
            change = np.subtract(values, base.values, dtype=np.float64)
            if math.isfinite(norm := math.sqrt(change @ change)):
                total += change * (clip / max(norm, clip))
    if not is_noiseless:
        add_noise(total, deviation)
    made = (base.values + total / count).astype(np.float32)
    ends = np.cumsum([tensor.size for tensor in base.tensors.values()])
    tensors = zip(base.tensors.items(), np.split(made, ends[:-1]), strict=True)
    return Parameters(base.label, {name: tensor.reshape(like.shape) for (name, like), tensor in tensors})
