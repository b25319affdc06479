"""Decides whether a function ``predict`` in a job's code gives the model's answers.

Code may have a function of that name for its own use, which takes tensors and must keep working. So the function counts
only if it has the form that the manual describes and the code does not use it, or if the job file says so.
"""

import ast
from collections.abc import Sequence

from agent.cli.shared.reporting import note
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import SourceFile

NAME = "predict"
SIGNATURES = (["model", "inputs"], ["model", "table"])


def has_predict(main: SourceFile, files: Sequence[SourceFile], wanted: bool | None) -> bool:  # noqa: FBT001 - a key of the job file
    """Return whether ``predict`` gives the model's answers, and tell the author if a ``predict`` is ignored.

    ``wanted``: what the job file says.

    Raises:
        UsageError: the job file wants a function that the main file lacks.
    """
    body = ast.parse(main.content).body
    function = next(
        (statement for statement in body if isinstance(statement, ast.FunctionDef) and statement.name == NAME), None
    )
    is_defined = function is not None or any(map(_binds_name, body))
    if wanted and not is_defined:
        raise UsageError(
            f"the job file has predict = true, and {main.path} has no such function",
            mend="define predict(model, inputs), or leave out the key",
        )
    if wanted is not None or not is_defined:
        return bool(wanted)
    if doubt := _doubt(function, files):
        note(
            f"atoll: the function predict is ignored, because {doubt}. "
            "If it takes the model and a table of rows, and returns the predictions to serve, write predict = true in"
            " the job file. If it is only a helper, predict = false ends this message"
        )
    return not doubt


def _binds_name(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.ImportFrom):
        return any((alias.asname or alias.name) == NAME for alias in statement.names)
    return isinstance(statement, ast.Assign) and any(_is_name(target, NAME) for target in statement.targets)


def _doubt(function: ast.FunctionDef | None, files: Sequence[SourceFile]) -> str:
    """Return why ``predict`` may be a function for the code's own use; empty if nothing suggests that."""
    if function is None:
        return "the main file imports or assigns it"
    arguments = [argument.arg for argument in function.args.args]
    if arguments not in SIGNATURES:
        return "its arguments are not named (model, inputs)"
    trees = (ast.parse(file.content) for file in files if file.path.endswith(".py"))
    if any(_is_name(node, NAME) for tree in trees for node in ast.walk(tree)):
        return "the code calls it"
    if any(_is_used_as_tensor(node, arguments[1]) for node in ast.walk(function)):
        return f"it uses {arguments[1]} as a tensor, and would get a table with the raw columns"
    return ""


def _is_used_as_tensor(node: ast.AST, name: str) -> bool:
    """Whether the node passes the variable to the model, or asks it for something that a table lacks."""
    if isinstance(node, ast.Call) and _is_name(node.func, "model"):
        return any(_is_name(arg, name) for arg in node.args)
    of_tables = ("count", "dataset", "get", "is_training", "items", "keys", "values")
    return isinstance(node, ast.Attribute) and _is_name(node.value, name) and node.attr not in of_tables


def _is_name(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Name) and node.id == name
