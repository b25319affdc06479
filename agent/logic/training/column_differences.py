"""Compares the columns that a job's code has read at two sites.

Rule: a site's update does not count if its features may be in other places, or mean something else. A difference that
the code has evidently coped with, because it has trained parameters of the same shapes, is only a warning:

- a column more, or one fewer: code that loops over the table reads columns that it then drops,
- other columns, if the code asks for each by name and no common column has moved: it knows both names,
- columns of text that it has only come across in a loop,
- columns that it has copied with the whole table before it picks its features by name,
- images with other channels.
"""

from collections.abc import Sequence

from agent.foundation.frozen_struct import Struct
from agent.logic.bundles.column_kinds import DATES, DEEP, EMPTY, IMAGES, NUMBERS, TEXT, listed_columns, toml_key
from agent.logic.bundles.notation import Notation, has_mixed_zones
from agent.wire.data_report import ColumnInfo


class Difference(Struct):
    """How a site's columns differ from the usual ones."""

    text: str
    """A sentence without its subject, the site; with a remedy if it is harmful."""
    is_harmful: bool


def difference(own: Sequence[ColumnInfo], usual: Sequence[ColumnInfo]) -> Difference | None:
    """Compare the columns of a site that has trained with those of the others; None if they are the same."""
    passed = {info.name for info in (*own, *usual) if info.seems_unused or (info.kind == TEXT and not info.is_named)}
    found = _compared(*([info for info in side if info.name not in passed] for side in (own, usual)))
    if found is None and (minor := _compared(own, usual)) is not None:
        return Difference(minor.text.partition("; ")[0], is_harmful=False)
    return found


def cause_of_failure(own: Sequence[ColumnInfo], usual: Sequence[ColumnInfo]) -> str:
    """Describe how the columns differ at a site whose code has failed, perhaps before it had read all; empty if not."""
    reached, rest = usual[: len(own)], usual[len(own) :]
    is_start = [info.name for info in own] == [info.name for info in reached]
    has_stopped = is_start and (not own or not rest or rest[0].is_named)
    found = _compared(own, reached if has_stopped else usual)
    return "" if found is None else found.text


def _compared(own: Sequence[ColumnInfo], usual: Sequence[ColumnInfo]) -> Difference | None:
    here, there = ({info.name: info for info in side} for side in (own, usual))
    common = [name for name in here if name in there]
    found = [
        _of_names(own, usual),
        _of_order(common, [name for name in there if name in here]),
        *(_of_kinds(here[name], there[name]) for name in common),
    ]
    return max(
        (difference for difference in found if difference), key=lambda difference: difference.is_harmful, default=None
    )


def _of_names(own: Sequence[ColumnInfo], usual: Sequence[ColumnInfo]) -> Difference | None:
    here, there = ({info.name for info in side} for side in (own, usual))
    more = [info for info in own if info.name not in there]
    fewer = [info for info in usual if info.name not in here]
    extra, missing = (listed_columns([info.name for info in side]) for side in (more, fewer))
    if not (more or fewer):
        return None
    if not fewer:
        return Difference(f"reads {extra}, which other sites do not", is_harmful=False)
    if not more:
        return Difference(f"does not read {missing}, which other sites do", is_harmful=False)
    has_moved = len(own) == len(usual) and any(
        info.name in there and info.name != other.name for info, other in zip(own, usual, strict=True)
    )
    text = f"reads {extra} where other sites read {missing}"
    if has_moved or not all(info.is_named for info in (*more, *fewer)):
        return Difference(f"{text}; use one name, or list the features in load", is_harmful=True)
    return Difference(text, is_harmful=False)


def _of_order(own: Sequence[str], usual: Sequence[str]) -> Difference | None:
    for name, other in zip(own, usual, strict=True):
        if name != other:
            text = f"reads column {name!r} before {other!r}, and other sites after it"
            return Difference(f"{text}; in load, loop over a list, not a set", is_harmful=True)
    return None


def _of_kinds(own: ColumnInfo, usual: ColumnInfo) -> Difference | None:
    kinds = {own.kind, usual.kind}
    if len(kinds) == 1:
        return _of_zones(own, usual)
    text = f"has {own.kind} in column {own.name!r} where other sites have {usual.kind}"
    if EMPTY in kinds:
        return Difference(text, is_harmful=TEXT in kinds)
    if DEEP in kinds:
        return Difference(f"{text}; save them with equally many bits", is_harmful=True)
    are_images = kinds <= {*IMAGES}
    wanted = "rgb" if are_images else "excel_date" if kinds == {DATES, NUMBERS} else "text"
    remedy = f'correct the data, or set types = {{ {toml_key(own.name)} = "{wanted}" }}'
    return Difference(f"{text}; {remedy}", is_harmful=not are_images)


def _of_zones(own: ColumnInfo, usual: ColumnInfo) -> Difference | None:
    if not has_mixed_zones(own.notation | usual.notation) or any(map(has_mixed_zones, (own.notation, usual.notation))):
        return None  # a job that has begun with both kinds of times goes on
    here, there = ("without", "with") if own.notation & Notation.NO_ZONE else ("with", "without")
    text = f"has times {here} a zone in column {own.name!r} where other sites have times {there} one"
    return Difference(f"{text}; write them alike at all sites", is_harmful=True)
