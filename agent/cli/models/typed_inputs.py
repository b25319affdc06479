"""Finds out from its source whether a Python model declares types that sites have to check or convert.

Only such a model gets ``CodeBundle.has_typed_inputs``. All others keep their digest and approval, and run at older
sites too. In doubt, as for an alias, a model gets it.
"""

import ast
import warnings
from typing import Final

from agent.logic.bundles.code_bundle import CodeBundle
from agent.logic.serving.python_function_signature import FUNCTION, MODELS

_ARRAYS: Final = frozenset({"ndarray", "NDArray"})
_PLAIN: Final = _ARRAYS | {
    "bool",
    "int",
    "float",
    "str",
    "bytes",
    "list",
    "dict",
    "Any",
    "object",
    "Image",
    "Wave_read",
}
"""Every release gives a parameter these types."""


def has_typed_inputs(bundle: CodeBundle) -> bool:
    """Whether a parameter of ``answer`` may have another type than the plain ones."""
    main = next(file for file in bundle.files if file.path == bundle.main)
    with warnings.catch_warnings(action="ignore"):  # they are for the author's editor
        statements = ast.parse(main.content).body
    functions = [node for node in statements if isinstance(node, ast.FunctionDef) and node.name == FUNCTION]
    parameters = [parameter for function in functions for parameter in (*function.args.args, *function.args.kwonlyargs)]
    return not functions or not all(_is_plain(found.annotation) for found in parameters if found.arg != MODELS)


def _is_plain(annotation: ast.expr | None) -> bool:
    match annotation:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name in _PLAIN
        case ast.Subscript(value=ast.Name(id=name) | ast.Attribute(attr=name)):
            return name in _ARRAYS
        case ast.BinOp(left=left, op=ast.BitOr(), right=ast.Constant(value=None)):
            return _is_plain(left)
        case _:
            return annotation is None
