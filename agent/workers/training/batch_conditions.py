"""Finds the batch sizes at which an exported model may differ from its module.

The exporter follows one side of ``if x.shape[0] > 100``. It notes the condition, but the ONNX file does not check it.
"""

from typing import Any, Final

import torch

ROWS_MAX: Final = 1 << 28
"""No request has more bytes."""
SMALL_SIZES: Final = range(1, 65)


def find_untraced_sizes(program: Any) -> list[int]:
    """Return a size that violates each condition of the trace; ``program`` is what ``torch.export`` has made."""
    first_input = program.graph_signature.user_inputs[0]
    rows = next(node for node in program.graph.nodes if node.name == first_input).meta["val"].shape[0]
    if not isinstance(rows, torch.SymInt):  # the file takes a single size, which any trial shows
        return []
    symbol = rows.node.expr
    shapes = rows.node.shape_env
    conditions = [guard.expr for guard in shapes.guards]
    conditions += [check.expr for checks in shapes.deferred_runtime_asserts.values() for check in checks]
    bounds = program.range_constraints.get(symbol)
    if bounds is not None and bounds.upper < ROWS_MAX:
        conditions.append(symbol <= bounds.upper)
    sizes: set[int] = set()
    for condition in set(conditions):
        if condition.free_symbols != {symbol}:
            continue
        constants = [abs(int(atom)) for atom in condition.atoms() if atom.is_Integer]
        candidates = {*SMALL_SIZES, *constants, *(constant + 1 for constant in constants)}
        violating = [size for size in sorted(candidates) if 0 < size <= ROWS_MAX and not condition.subs(symbol, size)]
        sizes.update(violating[:1])
    return sorted(sizes)
