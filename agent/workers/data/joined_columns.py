"""Appends the columns of a data set's samples to those of its original table.

Each is read by itself, because the two may write numbers and dates differently.
"""

from collections.abc import Mapping

import torch

from agent.logic.bundles.column_kinds import EMPTY
from agent.workers.data.column_table import ColumnUnclear
from agent.workers.data.column_type_inference import Typed


def joined(original: Mapping[str, Typed], samples: Mapping[str, Typed]) -> dict[str, Typed]:
    """Return the columns of all rows. One that the two do not share is an error only if a job uses it."""
    return {name: _column(name, original.get(name), samples.get(name)) for name in {**original, **samples}}


def _column(name: str, original: Typed | None, samples: Typed | None) -> Typed:
    if original is None or samples is None:
        what = f"the {'samples' if original else 'original data'} lack the column {name!r}"
        return Typed(ColumnUnclear(what, mend="use only columns that both have; label_column names the samples' label"))
    kinds = {original.kind, samples.kind} - {EMPTY} or {EMPTY}
    caveat, refusal = original.caveat or samples.caveat, original.refusal or samples.refusal
    match original.values, samples.values:
        case (ColumnUnclear() as unclear, _) | (_, ColumnUnclear() as unclear):
            return Typed(unclear)
        case torch.Tensor() as first, torch.Tensor() as second if len(kinds) == 1:
            return Typed(torch.cat([first, second]), kinds.pop(), caveat, notation=original.notation, refusal=refusal)
        case list() as texts, list() as more:
            return Typed([*map(str, texts), *map(str, more)], caveat=caveat, refusal=refusal)
        case _:
            what = f"column {name!r} has {original.kind} in the original data, but {samples.kind} in the samples"
            return Typed(ColumnUnclear(what, mend="correct the cells, or name its type under types in the job file"))
