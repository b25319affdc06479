"""Turns what a trainer has written into the update that may leave: check, clip, add noise, round.

The job's code wrote that file. So no byte of it is passed on: the update has the header of the round's parameters, and
values that were copied before they were checked.
"""

from typing import Final

import numpy as np

from agent.drivers.system.feature_registry import load_part
from agent.foundation.errors import Malformed
from agent.logic.training.privacy_filter_messages import ReleaseUpdate
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.aggregation.parameter_files import (
    Parameters,
    Stored,
    check_finite,
    check_like,
    create,
    mapped,
    parse,
    read,
    with_controls,
)
from agent.workers.aggregation.update_protection import UpdateProtection
from agent.workers.privacy_filter.rounding import create_update, write_change

NOT_FINITE = "the update is not finite: training diverged"
PROTECTION: Final = load_part(UpdateProtection)()
"""Imported before the process is confined."""


def release(
    request: ReleaseUpdate,
    trained: int,
    base: int,
    out: int,
    left: int = -1,
    left_before: int = -1,
    *,
    threads: int = 1,
) -> None:
    """Write the update to ``out``; the numbers before ``threads`` are the descriptors of ``ReleaseUpdate``.

    Raises:
        Malformed: the trainer's file does not fit the round's parameters.
        AttemptFailed: it is not finite, or too large for a secure sum.
    """
    job, start = request.job, read(base)
    PROTECTION.require(job)
    update = _protected(request, start, mapped(trained))
    if not job.is_quantized:
        copy = _checked_copy(update, out)
        if job.privacy.secure_sum:  # now, so that the site does not join a cohort and then drop out
            PROTECTION.check_range(copy, start, job.privacy.change_max)
        return
    before = None if left_before < 0 else _remainder(left_before, start)
    rounded, remainder = create_update(job, request.round, start, out), create(start, left)
    try:
        write_change(update, start, before, rounded, remainder, threads)
    except Malformed as error:
        raise _diverged(error) from None


def _protected(request: ReleaseUpdate, base: Stored, trained: memoryview) -> Parameters:
    """Return the site's parameters, clipped and with noise if that is the gate's task."""
    job = request.job
    if job.privacy.is_enforced:
        return PROTECTION.add_noise(request, base, trained)
    update = parse(trained)
    check_like(update, base if job.correction == "none" else with_controls(base))
    return update


def _checked_copy(update: Parameters, descriptor: int) -> Stored:
    copy = create(update, descriptor)
    for name, tensor in copy.tensors.items():
        np.copyto(tensor, update.tensors[name])
    try:
        check_finite(copy)
    except Malformed as error:
        raise _diverged(error) from None
    return copy


def _diverged(error: Malformed) -> AttemptFailed:
    return AttemptFailed(NOT_FINITE, why=error.what, mend="lower learning_rate", summary=NOT_FINITE)


def _remainder(descriptor: int, base: Stored) -> Stored | None:
    """Return what rounding left over last time; None if the file is damaged.

    A damaged file costs one rounding error, and must not stop the site's training.
    """
    try:
        found = read(descriptor)
        check_like(found, base)
        check_finite(found)
    except Malformed:
        return None
    return found
