"""What the models that code has called have done for one request, so that usage shows each under its own name."""

from collections.abc import Iterable
from itertools import islice
from operator import add
from typing import Final, NamedTuple

CALLED_MAX: Final = 32
"""Entries for one request, so that they fit into a header. The tokens of further ones stay with the calling model."""
_KEY_FIELDS: Final = 3


class CalledModel(NamedTuple):
    """The sum of the calls with the same first three fields."""

    model: str
    site: str
    """The site that has answered."""
    error_status: int = 0
    """The HTTP status of calls that have failed without a token; 0 for all others."""
    calls: int = 1
    fallbacks: int = 0
    """The calls that it has answered in place of another model."""
    prompt_tokens: int = 0
    """With the cached ones."""
    cached_tokens: int = 0
    answer_tokens: int = 0
    estimated_tokens: int = 0
    compute_us: int = 0
    unmeasured: int = 0
    """The calls that were answered without their compute time, as by a site of 0.4."""


def add_calls(called: Iterable[CalledModel]) -> tuple[CalledModel, ...]:
    """Return one entry for each model, site and status."""
    sums: dict[tuple[object, ...], CalledModel] = {}
    for entry in called:
        key = entry[:_KEY_FIELDS]
        if key in sums:
            sums[key] = CalledModel._make((*key, *map(add, sums[key][_KEY_FIELDS:], entry[_KEY_FIELDS:])))
        else:
            sums[key] = entry
    return tuple(islice(sums.values(), CALLED_MAX))


def subtract_calls(total: Iterable[CalledModel], counted: Iterable[CalledModel]) -> tuple[CalledModel, ...]:
    """Return what ``total`` has beyond ``counted``."""
    known = {entry[:_KEY_FIELDS]: entry[_KEY_FIELDS:] for entry in counted}
    rest = []
    for entry in total:
        key = entry[:_KEY_FIELDS]
        figures: tuple[int, ...] = entry[_KEY_FIELDS:]
        if key in known:
            figures = tuple(max(0, figure - before) for figure, before in zip(figures, known[key], strict=True))
        if any(figures):
            rest.append(CalledModel._make((*key, *figures)))
    return tuple(rest)
