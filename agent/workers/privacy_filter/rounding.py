"""Rounds a site's change to ``update_bits``, with error feedback (Seide et al. 2014; Karimireddy et al. 2019)."""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from agent.logic.training.update_ranges import cut, has_ranged_updates, parts_of
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.blockwise import BLOCKS_AT_ONCE, THREADS_MAX
from agent.workers.aggregation.parameter_files import Parameters, Stored, max_magnitude, not_finite
from agent.workers.aggregation.quantization import Piece, QuantizedValues
from agent.workers.aggregation.quantized_ranges import RangeLayout
from agent.workers.aggregation.quantized_updates import UpdateLayout


def create_update(job: Job, round_: int, base: Stored, descriptor: int) -> QuantizedValues:
    """Create the file of an update in the job's format; one that is cut has its parts in a row."""
    if not has_ranged_updates(job):
        return UpdateLayout(base, job.update_bits).create(descriptor, round_)
    layout = RangeLayout(base, job, round_, is_result=False)
    return layout.create(descriptor, cut(layout.file_bytes, parts_of(job)))


def write_change(
    update: Parameters, base: Stored, left_before: Stored | None, out: QuantizedValues, left: Stored, threads: int
) -> None:
    """Write the change from ``base`` to ``update``, together with what rounding has left over in earlier rounds.

    ``left`` receives what is left over now.

    Raises:
        Malformed: ``update`` is not finite.
    """
    trained = {name: tensor.reshape(-1) for name, tensor in update.tensors.items()}

    def write(pieces: Sequence[Piece]) -> None:
        for piece in pieces:
            # Copied before it is checked: the job's code has written that file.
            change = trained[piece.tensor][piece.first : piece.first + piece.size].copy()
            if max_magnitude(change) == np.inf:
                raise not_finite(piece.tensor)
            change -= base.values[piece.at]
            if left_before is not None:
                change += left_before.values[piece.at]
            out.write(piece, change, left.values[piece.at])

    pieces = out.pieces()
    groups = [pieces[first : first + BLOCKS_AT_ONCE] for first in range(0, len(pieces), BLOCKS_AT_ONCE)]
    with ThreadPoolExecutor(min(threads, THREADS_MAX)) as pool:
        for _ in pool.map(write, groups):
            pass
