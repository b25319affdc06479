"""Carries out the requests of secure sums on the files behind their descriptors."""

import os

import numpy as np

from agent.features.privacy.logic.secure_sums.envelopes import ROW_BYTES_MAX
from agent.features.privacy.workers import masking
from agent.foundation.errors import Malformed
from agent.logic.training.masking_messages import MaskUpdate, UnmaskSum
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import (
    Parameters,
    ParameterSpan,
    Stored,
    check_like,
    create,
    create_bytes,
    mapped,
    read,
    with_controls,
)


def mask_update(request: MaskUpdate, update: int, base: int, words: int, wide: int) -> None:
    """See ``MaskUpdate``.

    Raises:
        AttemptFailed, Malformed: the update does not fit the round, or is out of range.
    """
    plain, start = read(update), read(base)
    check_like(plain, _layout(request.job, start))
    out = masking.words_of(create_bytes(words, plain.values.nbytes))
    change_max = request.job.privacy.change_max
    row = masking.mask(plain, start, change_max, request.share, request.masks, out)
    with open(wide, "wb", closefd=False) as file:
        file.write(row)


def add_words(out: int, *parts: int) -> None:
    """See ``AddWords``.

    Raises:
        Malformed: they differ in size.
    """
    terms = [_words(part) for part in parts]
    if len({len(term) for term in terms}) != 1:
        raise Malformed("masked updates differ in size")
    masking.add(terms, masking.words_of(create_bytes(out, terms[0].nbytes)))


def unmask_sum(request: UnmaskSum, words: int, wide: int, base: int, out: int) -> None:
    """See ``UnmaskSum``.

    Raises:
        Malformed: the sums do not have the size of the parameters.
    """
    start, job = read(base), request.job
    row = os.pread(wide, min(os.fstat(wide).st_size, ROW_BYTES_MAX), 0)
    mean = create(_layout(job, start), out)
    masking.unmask(_words(words), row, request.masks, start, job.privacy.change_max, request.share, mean)


def _layout(job: Job, base: Stored) -> Parameters:
    return base if job.correction == "none" else with_controls(base)


def _words(descriptor: int) -> masking.Words:
    content = mapped(descriptor)
    words = masking.words_of(content)
    ParameterSpan(words.view(np.float32), content).prefetch(slice(0, len(words)))
    return words
