"""The request for statistics, which an admin or a submitter signs.

It can name columns and classes, but cannot choose rows, not even those held out: the difference of two answers would
describe the few rows in which they differ.
"""

import json
from collections.abc import Iterator
from dataclasses import field
from typing import Annotated, Any, Final

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.foundation.toml_reading import Between, Each, LengthLimit, Matches, keys_of, read_table
from agent.foundation.valid_name_patterns import JURISDICTION, NAME
from agent.logic.bundles.column_kinds import TYPES, column_name
from agent.logic.training.column_lists import ALL, Columns
from agent.wire.catalog_documents import EPSILON_MAX, SUM_SITES_MAX
from agent.wire.statistics_messages import (
    COLUMN_CHARS_MAX,
    DESCRIBED_COLUMNS_MAX,
    LISTED_CLASSES_MAX,
    REQUEST_CHARS_MAX,
)

NOISY_COLUMNS_MAX: Final = 64
"""Noise needs the buckets of each column, and sites count buckets for at most this many columns."""
RANGE_MAX: Final = 1e18
"""The largest bound of a range; it lies within the buckets."""
NO_CLASSES: Final = ("", "*")
"""In a job's ``classes`` they stand for missing values and for all others, which are counted anyway."""


class StatisticsRequest(Struct):
    """The keys of the JSON object."""

    dataset: Annotated[str, Matches(NAME, "it must be lower-case letters, digits and . _ -")]
    columns: Columns = (ALL,)
    classes: Annotated[dict[str, Any], LengthLimit(DESCRIBED_COLUMNS_MAX)] = field(default_factory=dict)
    types: Annotated[dict[str, Any], LengthLimit(DESCRIBED_COLUMNS_MAX)] = field(default_factory=dict)
    """``classes`` and ``types`` have the same form as in a job file."""
    is_for_job: bool = False
    residency: Annotated[
        tuple[str, ...], LengthLimit(64), Each(Matches(JURISDICTION, "it must be a jurisdiction"))
    ] = ()
    """The residency of the job that uses the result, and so the places where the result may go; empty: anywhere."""
    site: str = ""
    """Id of the site that collects the sums, in hexadecimal; no other can use the signature."""
    at: Annotated[float, Between(0, 1e11)] = 0.0
    """Unix time of the signature."""
    epsilon: Annotated[float, Between(0.0, EPSILON_MAX)] = 0.0
    """The epsilon of each site's noise (``budget.noisy_counts``); 0: the sums are exact."""
    ranges: Annotated[dict[str, Any], LengthLimit(NOISY_COLUMNS_MAX)] = field(default_factory=dict)
    """For noise: the lowest and the highest value that counts, by column; dates are days since 1970."""
    sites_min: Annotated[int, Between(1, SUM_SITES_MAX)] = 1
    """No site joins a smaller sum, whatever its floor allows; a job with secure sums sets it."""
    group_column: Annotated[str, LengthLimit(COLUMN_CHARS_MAX)] = ""
    """For noise that protects persons: only one random row counts of all that have one value in this column."""

    def listed_classes(self) -> dict[str, list[str]]:
        """The classes to count, by the name that the table has for their column."""
        return {
            column_name(column): [name for name in dict.fromkeys(names) if name.strip() not in NO_CLASSES]
            for column, names in self.classes.items()
        }


def parse_request(text: str) -> StatisticsRequest:
    """Read the JSON text. A key of a later version is an error, because ignoring it could change the sums.

    Raises:
        UsageError: the text is not a valid request.
    """
    what = "the request for statistics is not valid"
    if len(text) > REQUEST_CHARS_MAX:
        why = f"it has more than {REQUEST_CHARS_MAX:,} characters"
        raise UsageError(what, why=why, mend="name fewer columns or classes")
    try:
        raw = json.loads(text)
        json.dumps(raw, ensure_ascii=False).encode()  # half a surrogate pair could not be sent back
    except (ValueError, RecursionError):
        raw = None
    if not isinstance(raw, dict):
        raise UsageError(what, why="it is no JSON object")
    request, problems = read_table(keys_of(StatisticsRequest), StatisticsRequest, raw)
    if request is None:
        raise UsageError(what, why=problems[0].told[:300])
    if problem := next(_problems(request), ""):
        raise UsageError(what, why=problem)
    return request


def _problems(request: StatisticsRequest) -> Iterator[str]:
    for column, names in request.classes.items():
        if not isinstance(names, list) or not all(isinstance(label, str) for label in names):
            yield f"the classes of {column!r:.80} are no list of texts"
        elif len(names) > LISTED_CLASSES_MAX:
            yield f"{column!r:.80} has more than {LISTED_CLASSES_MAX:,} classes"
    for column, name in request.types.items():
        if name not in TYPES:
            yield f"the type of {column!r:.80} must be one of {', '.join(TYPES)}"
    yield from _problems_of_noise(request)


def _problems_of_noise(request: StatisticsRequest) -> Iterator[str]:
    if request.ranges and not request.epsilon:
        yield "ranges do nothing without epsilon"
    if request.group_column and not request.epsilon:
        yield "group_column does nothing without epsilon"
    if request.epsilon and (ALL in request.columns or len(request.columns) > NOISY_COLUMNS_MAX):
        yield (
            f"with epsilon it must name 1 to {NOISY_COLUMNS_MAX} columns, because each adds to the noise of all; use "
            "--range, --classes or --columns"
        )
    for column, ends in request.ranges.items():
        is_pair = isinstance(ends, list) and len(ends) == len(("low", "high"))
        are_numbers = is_pair and all(type(end) in (int, float) for end in ends)
        is_within = are_numbers and -RANGE_MAX <= ends[0] < ends[1] <= RANGE_MAX
        if not (is_within and ends[1] - ends[0] > 1 / RANGE_MAX):
            yield f"the range of {column!r:.80} must be two numbers, the lower one first"
