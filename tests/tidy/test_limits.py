"""The page of limits has the numbers of the source."""

import ast
import operator
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
ROW = re.compile(r"^\| .* \| ([\d,]+)(?: ([GM]iB))?\b.* \| .*?`([A-Z_]+_MAX)`", re.MULTILINE)
OPERATORS = {ast.LShift: operator.lshift, ast.Mult: operator.mul}


def test_constants_have_the_values_that_the_page_of_limits_tells() -> None:
    rows = ROW.findall((ROOT / "docs/reference/capacity.md").read_text())
    assert len(rows) > 10
    defined = _constants({name for _, _, name in rows})
    wrong = [
        (name, number, defined.get(name))
        for number, unit, name in rows
        if int(number.replace(",", "")) << {"GiB": 30, "MiB": 20, "": 0}[unit] not in defined.get(name, ())
    ]
    assert wrong == []


def _constants(names: set[str]) -> dict[str, list[int]]:
    """Values of the constants of these names, in any module."""
    found: dict[str, list[int]] = {}
    for path in (ROOT / "agent").rglob("*.py"):
        text = path.read_text()
        if names.isdisjoint(re.findall(r"^[A-Z_]+", text, re.MULTILINE)):
            continue  # parsing takes long
        for node in ast.parse(text).body:
            if isinstance(node, ast.Assign | ast.AnnAssign) and node.value is not None:
                target = node.targets[0] if isinstance(node, ast.Assign) else node.target
                if isinstance(target, ast.Name) and (value := _value(node.value)) is not None:
                    found.setdefault(target.id, []).append(value)
    return found


def _value(node: ast.expr) -> int | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, int):
        return node.value
    if isinstance(node, ast.BinOp) and type(node.op) in OPERATORS:
        left, right = _value(node.left), _value(node.right)
        if left is not None and right is not None:
            return OPERATORS[type(node.op)](left, right)
    return None
