"""Chooses the rows that are held out, the same at each start, and divides the rows among pretended sites."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from hashlib import sha256
from itertools import accumulate
from random import Random

import torch

from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.errors import HoldoutEmpty

ROWS_MIN = 2


def split_by_chance(data: LocalData, chances: Sequence[float]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the numbers of the rows to train on, and of those held out: the share with the lowest chances.

    A row's chance depends on nothing else. Most rows therefore stay on their side when others are added, and a
    model's next version is not evaluated on rows that the last one was trained on.

    Raises:
        HoldoutEmpty: there are too few rows.
    """
    held = _held_out(data, len(chances))
    order = torch.tensor(chances, dtype=torch.float64).argsort(stable=True)
    own = own_rows(data)
    return order[held:].sort().values[own], order[:held].sort().values[own]


def split_by_group(data: LocalData, groups: Sequence[str]) -> tuple[torch.Tensor, torch.Tensor]:
    """As ``split_by_chance``, for the group of each row: its rows stay on one side, and at one pretended site.

    Raises:
        HoldoutEmpty: there are too few groups.
    """
    sizes = Counter(groups)
    if len(sizes) < ROWS_MIN * data.parts:
        raise HoldoutEmpty(
            f"cannot train on {data.path}",
            why=f"it has fewer than {ROWS_MIN * data.parts} groups, and some must be held out",
            mend="bind a dataset with more groups, or correct group_column in the job file",
        )
    order = sorted(sizes, key=lambda name: sha256(name.encode(errors="replace")).digest())
    ends = accumulate(sizes[name] for name in order)
    middles = [end - sizes[name] / 2 for name, end in zip(order, ends, strict=True)]
    held = bisect_left(middles, len(groups) * data.holdout)
    held = min(max(data.parts, held), len(order) - data.parts)
    numbers = {name: at for at, name in enumerate(order)}
    places = torch.tensor([numbers[name] for name in groups])
    own = (places % data.parts == data.part).nonzero().flatten()
    return own[places[own] >= held], own[places[own] < held]


def group_by_person(persons: Sequence[str]) -> list[str]:
    """Return each row's group: its person, or else the row alone. There are none unless rows name several persons."""
    if len(set(persons) - {""}) < ROWS_MIN:
        return []
    return [person or f"\0{row}" for row, person in enumerate(persons)]


def split_by_person(data: LocalData, persons: Sequence[str]) -> tuple[torch.Tensor, torch.Tensor]:
    """As ``split_by_group``, but nobody's number of rows decides another person's side. Rows of nobody are left out."""
    known = sorted(set(persons) - {""})
    sides = ({known[at] for at in side.tolist()} for side in split_by_group(data, known))
    trained, held = (torch.tensor([row for row, person in enumerate(persons) if person in side]) for side in sides)
    return trained, held


def split_as_given(data: LocalData, trained: Sequence[int], held: Sequence[int]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return this site's share of rows that the data set has divided itself.

    If a side has fewer rows than there are pretended sites, as with a single file of tokens, they all get these rows.

    Raises:
        HoldoutEmpty: there is no row to train on.
    """
    if not trained:
        check_divisible(data, 0)
    own_trained, own_held = (side[own_rows(data)] if len(side) >= data.parts else side for side in (trained, held))
    return torch.tensor(own_trained), torch.tensor(own_held)


def check_divisible(data: LocalData, least: int) -> None:
    """Raise ``HoldoutEmpty`` if the smaller side, of ``least`` rows, has none for some pretended site."""
    if least < data.parts:
        raise HoldoutEmpty(
            f"cannot divide {data.path} among {data.parts} sites",
            why=f"each needs a sample to train on and one held out, and there are only {least}",
            mend="try fewer sites, or hold out another share",
        )


def split_by_time(data: LocalData, times: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the numbers of the rows to train on, and of the latest, both in the order of time.

    Equal times keep the order of the file, which may begin with the latest.
    """
    held = _held_out(data, len(times))
    steps = times.diff()
    is_reversed = bool((steps <= 0).all() and (steps < 0).any())
    order = torch.arange(len(times)).flip(0) if is_reversed else times.argsort(stable=True)
    # Pretended sites have one period each, because neighbouring rows belong together.
    earlier, later = (torch.tensor_split(some, data.parts)[data.part] for some in (order[:-held], order[-held:]))
    return earlier, later


def split_in_place(data: LocalData, columns: Iterable[torch.Tensor], count: int) -> tuple[slice, slice]:
    """Move randomly chosen rows to the end, and return where the training rows and the held-out rows are then.

    This is for data that were read as one block, which selecting rows would copy. The data may be sorted by class.
    """
    kept = count - max(1, int(count * data.holdout))
    chosen = set(Random(count).sample(range(count), count - kept))  # noqa: S311 - not a secret
    end = set(range(kept, count))
    ours, theirs = sorted(chosen - end), sorted(end - chosen)
    for column in (tensor.numpy() for tensor in columns):
        column[theirs], column[ours] = column[ours], column[theirs]
    return slice(kept), slice(kept, None)


def own_rows(data: LocalData) -> slice:
    """Return the rows of this site, if several pretended ones share a sample."""
    return slice(data.part, None, data.parts)


def _held_out(data: LocalData, count: int) -> int:
    """Return how many of ``count`` rows are held out.

    Raises:
        HoldoutEmpty: there are too few rows.
    """
    rows_min = ROWS_MIN * data.parts
    if count < rows_min:
        raise HoldoutEmpty(
            f"cannot train on {data.path}",
            why=f"it has fewer than {rows_min} rows, and some must be held out",
            mend="bind a dataset with more rows",
        )
    # Each pretended site needs a row to train on and one held out.
    return min(max(data.parts, int(count * data.holdout)), count - data.parts)
