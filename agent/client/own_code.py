"""Writes the source of the user's own functions and classes in a model, also if a notebook has defined them.

It takes their definitions and what these use: imports, further definitions and small constants. The rest of a script
or notebook stays here, with its data.
"""

import ast
import inspect
import linecache
import math
import re
import symtable
import sys
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

import numpy as np

from agent.features.tables.cli.table_packages import pin_packages
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import REQUIREMENTS

CONSTANT_CHARS_MAX: Final = 10_000
"""A longer one is rather data, which a person cannot review."""
LAMBDA: Final = "<lambda>"
_USE_A_FILE: Final = "define it in a Python file, import it from there, and give that file as code="


@contextmanager
def name_lambdas(parts: Iterable[object]) -> Iterator[None]:
    """Give lambdas a name for a while, since skops saves a function as its name."""
    lambdas = [part for part in parts if isinstance(part, FunctionType) and part.__name__ == LAMBDA]
    for number, function in enumerate(lambdas):
        function.__name__ = f"lambda_{number}"
    try:
        yield
    finally:
        for function in lambdas:
            function.__name__ = LAMBDA


def write_own_code(parts: Iterable[object], folder: Path) -> bool:
    """Write a folder for ``--code``; return False if these parts of a model need none.

    Raises:
        UsageError: a source is not available, or uses a variable that is no small constant.
    """
    code = _Code()
    for part in parts:
        defined = part if isinstance(part, FunctionType | type) else type(part)
        if _is_own(defined.__module__):
            code.bind(defined.__module__, defined.__name__, defined)
    if not code.statements:
        return False
    for module, statements in code.statements.items():
        name = "main" if module == "__main__" else module.replace(".", "/")
        is_package = hasattr(sys.modules.get(module), "__path__")
        path = folder / (f"{name}/__init__.py" if is_package else f"{name}.py")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes("\n\n".join(["from __future__ import annotations", *statements]).encode() + b"\n")
    (folder / REQUIREMENTS).write_bytes("\n".join(pin_packages(code.imported)).encode())
    return True


def _is_own(module: str) -> bool:
    """Whether sites cannot get the module as a package."""
    if module == "__main__":
        return True
    file = getattr(sys.modules.get(module), "__file__", None)
    if file is None or not file.endswith(".py") or module.partition(".")[0] in sys.stdlib_module_names:
        return False
    depth = module.count(".") + (Path(file).name == "__init__.py")
    return not _has_installed_packages(Path(file).absolute().parents[depth])


@lru_cache(64)  # more than Python's path has folders
def _has_installed_packages(folder: Path) -> bool:
    return folder.name in ("site-packages", "dist-packages") or any(folder.glob("*.dist-info"))


class _Code:
    """The statements of each module, each after those that it needs."""

    def __init__(self) -> None:
        self.statements: dict[str, list[str]] = {}
        self.imported: list[str] = []
        self._values: dict[tuple[str, str], object] = {}

    def bind(self, module: str, name: str, value: Any) -> None:
        """Make the name mean this value in the module."""
        if (module, name) in self._values:
            if self._values[module, name] is not value:
                mend = "rename one, or fit the model again if you have defined it anew"
                raise UsageError(f"the model uses two different things named {name}", mend=mend)
            return
        self._values[module, name] = value
        statement = self._write_statement(module, name, value)
        self.statements.setdefault(module, []).append(statement)

    def _write_statement(self, module: str, name: str, value: Any) -> str:
        if isinstance(value, ModuleType):
            if not _is_own(value.__name__):
                self.imported.append(value.__name__)
            return f"import {_write_alias(value.__name__, name)}"
        own_name = getattr(value, "__name__", "")
        home = getattr(value, "__module__", None) or _find_home(value, own_name)
        if isinstance(value, FunctionType | type) and _is_own(home):
            if own_name == LAMBDA or (home, own_name) == (module, name):
                return self._write_definition(module, name, value)
            self.bind(home, own_name, value)
            if home == module:
                return f"{name} = {own_name}"
        elif not _is_own(home) and getattr(sys.modules.get(home), own_name, self) is value:
            self.imported.append(home)
        else:
            return f"{name} = {_write_constant(name, value)}"
        return f"from {home} import {_write_alias(own_name, name)}"

    def _write_definition(self, module: str, name: str, value: Any) -> str:
        functions = _list_functions(value)
        node = _find_definition(value, functions)
        source = ast.unparse(node)
        if isinstance(node, ast.Lambda):
            source = f"{name} = {source}"
        scope = dict(vars(sys.modules[value.__module__]))
        for function in functions:
            cells = [cell.cell_contents for cell in function.__closure__ or ()]
            scope |= function.__globals__
            scope |= zip(function.__code__.co_freevars, cells, strict=True)
        for used in sorted({*_list_globals(symtable.symtable(source, name, "exec"))} - {name}):
            if used in scope and not used.startswith("__"):
                self.bind(module, used, scope[used])
        self._bind_other_modules(module, node, scope)
        return "\n".join([source, *_write_present_values(name, value, node)])

    def _bind_other_modules(self, module: str, definition: ast.AST, scope: Mapping[str, Any]) -> None:
        """Follow ``helpers.clean`` into the user's module, and note the imports inside the definition."""
        for node in ast.walk(definition):
            if isinstance(node, ast.Import):
                self.imported += [_check_package(alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                self.imported.append(_check_package("." * node.level + (node.module or "")))
            elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
                owner = scope.get(node.value.id)
                if not isinstance(owner, ModuleType) or not hasattr(owner, node.attr):
                    continue
                if _is_own(owner.__name__):
                    self.bind(owner.__name__, node.attr, getattr(owner, node.attr))
                elif node.value.id == owner.__name__ and ast.unparse(node) in sys.modules:
                    self.statements.setdefault(module, []).append(f"import {ast.unparse(node)}")


def _check_package(module: str) -> str:
    """Return a module that a function imports when it runs; raise ``UsageError`` if sites would not have it."""
    package = module.partition(".")[0]
    if package:
        with suppress(ImportError):  # the function may do without it
            import_module(package)
    if not package or _is_own(package) or _is_own(module):
        raise UsageError(
            f"the model's code imports your module {module} inside a function",
            why="sites would not have it",
            mend="move the import to the top of the file or notebook",
        )
    return module


def _write_present_values(name: str, value: Any, definition: ast.AST) -> Iterator[str]:
    """Yield assignments for what may have changed since the definition ran, as in a later cell of a notebook."""
    if isinstance(definition, ast.ClassDef):
        lines = {ast.unparse(statement) for statement in definition.body}
        for attribute, present in vars(value).items():
            is_mentioned = any(attribute in line for line in lines)
            if is_mentioned and not attribute.startswith("__") and _is_constant(present):
                assignment = f"{attribute} = {_write_constant(attribute, present)}"
                if assignment not in lines:
                    yield f"{name}.{assignment}"
    elif isinstance(definition, ast.FunctionDef | ast.Lambda):
        arguments = definition.args
        for attribute, written in (("__defaults__", arguments.defaults), ("__kwdefaults__", arguments.kw_defaults)):
            present = getattr(value, attribute)
            if present and _is_constant(present) and not all(isinstance(node, ast.Constant) for node in written):
                yield f"{name}.{attribute} = {_write_constant(attribute, present)}"


def _is_constant(value: object) -> bool:
    try:
        _write_value(value)
    except (TypeError, RecursionError):
        return False
    return True


def _write_alias(own_name: str, name: str) -> str:
    return name if name == own_name else f"{own_name} as {name}"


def _find_home(value: object, name: str) -> str:
    """The universal functions of NumPy and SciPy do not name their module."""
    return next((home for home in ("numpy", "scipy.special") if getattr(sys.modules.get(home), name, 0) is value), "")


def _list_globals(table: symtable.SymbolTable) -> Iterator[str]:
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global() and symbol.is_referenced())
    for inner in table.get_children():
        yield from _list_globals(inner)


def _list_functions(value: Any) -> list[FunctionType]:
    """Return a function itself, or the methods of a class, without what decorators have put around them."""
    members = vars(value).values() if isinstance(value, type) else [value]
    unwrapped = [inspect.unwrap(member) for member in members if isinstance(member, FunctionType | staticmethod)]
    return [
        member for member in unwrapped if isinstance(member, FunctionType) and member.__module__ == value.__module__
    ]


def _find_definition(value: Any, functions: Sequence[FunctionType]) -> ast.AST:
    """Find it by the place of its code, since ``inspect`` finds neither a notebook's classes nor a lambda's end."""
    for function in functions:
        code = function.__code__
        tree = ast.parse("".join(linecache.getlines(code.co_filename, function.__globals__)))
        found = [node for node in ast.walk(tree) if _is_definition(node, value, code)]
        if found:
            return found[-1]
    if isinstance(value, type):  # it has no methods
        with suppress(OSError, TypeError):
            return ast.parse(textwrap.dedent(inspect.getsource(value))).body[0]
    raise UsageError(f"the source of {value.__name__} is not available", mend=_USE_A_FILE)


def _is_definition(node: ast.AST, value: Any, code: CodeType) -> bool:
    if isinstance(node, ast.ClassDef | ast.FunctionDef):
        first = min([node.lineno, *(decorator.lineno for decorator in node.decorator_list)])
        return node.name == value.__name__ and first <= code.co_firstlineno <= (node.end_lineno or 0)
    if not isinstance(node, ast.Lambda) or code.co_name != LAMBDA or node.lineno != code.co_firstlineno:
        return False
    # A line may have several lambdas.
    starts = [(line, column) for line, _, column, end in code.co_positions() if end]
    begin = (node.body.lineno, node.body.col_offset)
    return all(begin <= start <= (node.end_lineno, node.end_col_offset) for start in starts)


def _write_constant(name: str, value: object) -> str:
    try:
        source = _write_value(value)
    except (TypeError, RecursionError):
        source = ""
    if not source or len(source) > CONSTANT_CHARS_MAX:
        raise UsageError(
            f"the model's code uses the variable {name}, a {type(value).__name__}",
            why="only small constants are published with it, so that your data stay here",
            mend="keep what it needs in an attribute of the step, or in the kw_args of a FunctionTransformer",
        )
    return source


def _write_value(value: Any) -> str:
    kind = type(value)
    if kind is dict:
        return "{" + ", ".join(f"{_write_value(key)}: {_write_value(item)}" for key, item in value.items()) + "}"
    if kind in (list, tuple, set, frozenset):
        items = [*map(_write_value, value)]
        written = f"[{', '.join(items if kind in (list, tuple) else sorted(items))}]"
        return written if kind is list else f"{kind.__name__}({written})"
    if isinstance(value, np.number | np.bool_ | np.str_):
        return f"__import__('numpy').{kind.__name__}({_write_value(value.item())})"
    if kind is re.Pattern:
        return f"__import__('re').compile({value.pattern!r}, {value.flags})"
    if kind is float and not math.isfinite(value):
        return f"float('{value}')"
    if value is None or kind in (bool, int, float, str, bytes):
        return repr(value)
    raise TypeError(kind)
