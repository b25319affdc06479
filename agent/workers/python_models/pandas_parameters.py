"""Finds the parameters of ``answer`` that get a DataFrame or a Series.

Up to release 0.5 such an annotation meant any JSON, and code from then must keep working. So the annotation alone does
not decide, but also how the function's source uses the parameter.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterator
from math import inf
from typing import Any, Final, Literal

from agent.foundation.frozen_struct import Struct
from agent.logic.serving.python_function_signature import plain_annotation

_Use = Literal["pandas", "json", "key"]
"""What a use needs; a look-up by key works on both."""

CALL_DEPTH_MAX: Final = 3
"""How far a parameter is followed into the code's other functions, which may be recursive."""
_CONVERTERS: Final = frozenset({"DataFrame", "Series", "from_records", "from_dict", "json_normalize"})
_JSON_READERS: Final = frozenset({"StringIO", "read_json", "loads", "dumps", "isinstance", "type", "from_pylist"})
_ITERATORS: Final = frozenset({"enumerate", "iter", "list", "map", "filter", "sorted", "tuple", "zip"})


class PandasParameter(Struct):
    """A parameter that gets an object of pandas."""

    is_series: bool
    is_required: bool
    """Whether the code would fail on plain JSON, so that a value which cannot be converted may be refused."""
    takes_record: bool
    """Whether a single record becomes a row; code that looks up its keys may expect their values."""


def find_pandas_parameters(answer: Callable[..., Any]) -> dict[str, PandasParameter]:
    """Return them by name, without those that the code itself converts or reads as JSON."""
    found = {}
    for name, parameter in inspect.signature(answer, eval_str=True).parameters.items():
        kind = plain_annotation(parameter.annotation)
        is_of_pandas = inspect.isclass(kind) and kind.__module__.partition(".")[0] == "pandas"
        if is_of_pandas and kind.__name__ in ("DataFrame", "Series"):
            uses = {*_find_uses(answer, name, kind, CALL_DEPTH_MAX)}
            needs = uses - {"key"}
            if needs != {"json"}:
                is_required = needs == {"pandas"}
                found[name] = PandasParameter(kind.__name__ == "Series", is_required, is_required or not uses)
    return found


def _find_uses(function: Callable[..., Any], name: str, kind: type, depth: int, after_line: int = 0) -> Iterator[_Use]:
    """Yield what each telling use of a variable needs, until it is given another value."""
    function = inspect.unwrap(function)
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    except (OSError, SyntaxError, TypeError):
        return
    parents = {child: node for node in ast.walk(tree) for child in ast.iter_child_nodes(node)}
    names = [node for node in ast.walk(tree) if isinstance(node, ast.Name) and node.id == name]
    names = [node for node in names if node.lineno > after_line]
    assignments = [parents[node] for node in names if isinstance(node.ctx, ast.Store)]
    last_line = min((getattr(node, "end_lineno", inf) for node in assignments), default=inf)
    for node in names:
        if node.lineno > last_line or not isinstance(node.ctx, ast.Load):
            continue
        parent = parents[node]
        if use := _classify(node, parents, kind):
            yield use
        elif depth and isinstance(parent, ast.Assign) and isinstance(alias := parent.targets[0], ast.Name):
            yield from _find_uses(function, alias.id, kind, depth - 1, node.lineno)
        elif depth and (passed := _find_callee(node, parents, function)):
            yield from _find_uses(*passed, kind, depth - 1)


def _classify(node: ast.expr, parents: dict[ast.AST, ast.AST], kind: type) -> _Use | None:
    parent, is_frame = parents[node], kind.__name__ == "DataFrame"
    match parent:
        case ast.Attribute():
            return _classify_attribute(parent, parents, kind)
        case ast.Subscript(value=value) if value is node:
            return _classify_item(parent, parents, is_frame=is_frame)
        case ast.BinOp(left=left, right=right):
            has_list = isinstance(left, ast.List) or isinstance(right, ast.List)
            return "json" if has_list or (is_frame and _called(parent, parents) in _CONVERTERS) else "pandas"
        case ast.For() | ast.comprehension() if is_frame:  # a DataFrame would give the names of its columns
            return "json"
        case ast.List(elts=[_]) if _called(parent, parents) in _CONVERTERS:
            return "json"
    is_tested = isinstance(parent, ast.BoolOp) or getattr(parent, "test", None) is node
    is_negated = isinstance(parent, ast.UnaryOp) and isinstance(parent.op, ast.Not)
    readers = _CONVERTERS | _JSON_READERS | (_ITERATORS if is_frame else frozenset())
    return "json" if is_tested or is_negated or _called(node, parents) in readers else None


def _classify_attribute(node: ast.Attribute, parents: dict[ast.AST, ast.AST], kind: type) -> _Use | None:
    is_called = getattr(parents[node], "func", None) is node
    if not (is_called and _is_of_json(node.attr)):
        return "pandas"
    if not callable(getattr(kind, node.attr, None)):
        return "json"
    return "key" if node.attr in ("get", "items", "keys", "pop") else None


def _classify_item(item: ast.Subscript, parents: dict[ast.AST, ast.AST], *, is_frame: bool) -> _Use:
    parent = parents[item]
    match item.slice:
        case ast.Constant(value=int()) if is_frame:
            return "json"
        case ast.UnaryOp(op=ast.USub()):
            return "json"
        case ast.List() | ast.Compare():
            return "pandas"
        case _:
            pass
    if isinstance(parent, ast.Attribute) and not _is_of_json(parent.attr):
        return "pandas"
    return "json" if _called(item, parents) in _CONVERTERS else "key"


def _is_of_json(attribute: str) -> bool:
    return any(hasattr(kind, attribute) for kind in (list, dict, str))


def _find_call(argument: ast.expr, parents: dict[ast.AST, ast.AST]) -> ast.Call | None:
    parent = parents[argument]
    call = parents[parent] if isinstance(parent, ast.keyword) else parent
    return call if isinstance(call, ast.Call) else None


def _called(argument: ast.expr, parents: dict[ast.AST, ast.AST]) -> str:
    """Return the last name of the function that gets an expression; empty if it is no argument."""
    function = call.func if (call := _find_call(argument, parents)) else None
    return getattr(function, "attr", "") or getattr(function, "id", "")


def _find_callee(
    argument: ast.expr, parents: dict[ast.AST, ast.AST], caller: Callable[..., Any]
) -> tuple[Callable[..., Any], str] | None:
    """Return the function of the code's own files that gets an argument, and the name of its parameter."""
    if (call := _find_call(argument, parents)) is None:
        return None
    names = getattr(caller, "__globals__", {})
    match call.func:
        case ast.Name(id=name):
            callee = names.get(name)
        case ast.Attribute(value=ast.Name(id=module), attr=name) if inspect.ismodule(names.get(module)):
            callee = vars(names[module]).get(name)
        case _:
            return None
    folder = str(names.get("__file__")).rpartition("/")[0]
    if not inspect.isfunction(callee) or not callee.__code__.co_filename.startswith(f"{folder}/"):
        return None
    if isinstance(keyword := parents[argument], ast.keyword):
        return (callee, keyword.arg) if keyword.arg else None
    parameters = zip(call.args, inspect.signature(callee).parameters, strict=False)
    return next(((callee, name) for given, name in parameters if given is argument), None)
