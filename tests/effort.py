"""How many cases the tests try that could try any number: some in ``make test``, all in ``make prove``."""

import os
from collections.abc import Iterable

import pytest

PROVES = os.environ.get("ATOLL_PROVE") == "1"


def portion(many: int, part: int = 5) -> int:
    """``many``, or one in ``part`` where an answer is wanted soon."""
    return many if PROVES else max(1, many // part)


def only_first(count: int, cases: Iterable[object]) -> list[object]:
    """Return the cases for ``parametrize``, all but the first ``count`` marked ``prove``; a tuple is several values."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else [case]), marks=[pytest.mark.prove] if at >= count else [])
        for at, case in enumerate(cases)
    ]
