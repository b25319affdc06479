"""Decides whether a function ``predict`` in a job's code gives the model's answers.

Code may have a helper of that name, which takes tensors. Serving a helper, or ignoring a function that applies a
threshold, gives wrong predictions. So the job file must decide unless the function has the manual's form and no caller.
"""

import ast
import symtable
from collections.abc import Sequence
from importlib.util import decode_source

from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import SourceFile

NAME = "predict"
SIGNATURES = (["model", "inputs"], ["model", "table"])


def has_predict(main: SourceFile, files: Sequence[SourceFile], wanted: bool | None) -> bool:  # noqa: FBT001 - a key of the job file
    """Return whether ``predict`` gives the model's answers; ``wanted``: what the job file says.

    Raises:
        UsageError: the job file wants a function that the main file lacks, or does not decide a doubtful one.
    """
    symbols = symtable.symtable(decode_source(main.content), main.path, "exec").get_symbols()
    is_defined = any(symbol.get_name() == NAME and symbol.is_local() for symbol in symbols)
    if wanted and not is_defined:
        raise UsageError(
            f"the job file has predict = true, and {main.path} has no such function",
            mend="define predict(model, inputs), or leave out the key",
        )
    if wanted is not None or not is_defined:
        return bool(wanted)
    if doubt := _doubt(main, files):
        raise UsageError(
            f"it is unclear whether predict in {main.path} gives the model's predictions",
            why=doubt,
            mend=(
                "write predict = true in the job file if it takes the model and a table of rows, and returns the"
                " predictions to serve; write predict = false if it is only a helper"
            ),
        )
    return True


def _doubt(main: SourceFile, files: Sequence[SourceFile]) -> str:
    """Return why ``predict`` may be a function for the code's own use; empty if nothing suggests that."""
    body = ast.parse(main.content).body
    functions = [statement for statement in body if isinstance(statement, ast.FunctionDef) and statement.name == NAME]
    if not functions:
        return "the main file imports or assigns it, or defines it within another statement"
    if [argument.arg for argument in functions[-1].args.args] not in SIGNATURES:
        return "its parameters are not named (model, inputs)"
    trees = (ast.parse(file.content) for file in files if file.path.endswith(".py"))
    if any(isinstance(node, ast.Name) and node.id == NAME for tree in trees for node in ast.walk(tree)):
        return "the code calls it"
    return ""
