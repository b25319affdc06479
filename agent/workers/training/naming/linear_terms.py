"""Finds the terms of a function of rows in which each element depends on one column: linearly, or by its class."""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from agent.logic.serving.named.model_names import DATE, NUMBER, Column, Term
from agent.workers.training.naming.row_tables import Row

STEP = 2**20
"""The distance between the two cells from which a factor is computed. It is so large that rounding the constant term
does not matter.
"""
DIGITS = 8
ERROR_MAX, SHARE_MAX = 1e-4, 1e-5
"""An element may differ by this much, plus this share of itself: float32 rounds after each operation."""

Values = Callable[[Row], Tensor | None]
"""Returns the elements for a row as float64; None if there are none."""


def fit_terms(columns: Sequence[Column], base: Row, values: Values) -> list[Term] | None:
    """Change one cell of ``base`` at a time; None if an element changes with two of them, or cannot be computed."""
    if (start := values(base)) is None or not start.isfinite().all():
        return None
    terms = [Term(offset=_rounded(offset)) for offset in start.tolist()]
    for column in columns:
        cells: list[float] = [*range(len(column.classes))] or [base[column.name] + STEP]
        if column.may_be_missing and column.type in (NUMBER, DATE):
            cells.append(math.nan)
        found = [values(base | {column.name: cell}) for cell in cells]
        changed = [result for result in found if result is not None and result.shape == start.shape]
        if len(changed) < len(cells):
            return None
        table = torch.stack(changed)
        for at in (table != start).any(0).nonzero().flatten().tolist():
            term = _term(column, base[column.name], float(start[at]), table[:, at].tolist())
            if terms[at].column or term is None:
                return None
            terms[at] = term
    return terms


def confirms(terms: Sequence[Term], rows: Iterable[Row], values: Values) -> bool:
    """Whether the terms give the function's elements for these rows, as far as it has some."""
    for row in rows:
        if (wanted := values(row)) is not None:
            found = torch.tensor([term.value(row) for term in terms], dtype=torch.float64)
            if found.shape != wanted.shape or not is_close(found, wanted):
                return False
    return True


def is_close(found: Tensor, wanted: Tensor) -> bool:
    """Whether two tensors of one shape differ by rounding at most."""
    return torch.allclose(found.double(), wanted.double(), SHARE_MAX, ERROR_MAX, equal_nan=True)


def inverted(term: Term, scale: float, offset: float) -> Term:
    """Return the term that gives the cell for which ``term`` is ``scale`` times a number plus ``offset``."""
    return Term(term.column, _rounded(scale / term.scale), _rounded((offset - term.offset) / term.scale))


def _term(column: Column, cell: float, start: float, changed: list[float]) -> Term | None:
    if not all(map(math.isfinite, changed if column.classes else changed[:1])):
        return None
    if column.classes:
        return Term(column.name, by_class=tuple(map(_rounded, changed)))
    scale = (changed[0] - start) / STEP
    term = Term(column.name, _rounded(scale), _rounded(start - scale * cell))
    has_filler = len(changed) > 1 and math.isfinite(changed[1])
    return replace(term, missing=_rounded(changed[1])) if has_filler else term


def _rounded(number: float) -> float:
    return number if number.is_integer() else float(f"{number:.{DIGITS}g}")
