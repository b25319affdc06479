"""Warns of a Python model that declares a type of pandas, but gets plain JSON.

Such code need not fail: ``len(rows)`` counts the columns, and ``rows["a"] * 2`` repeats a list. Its source only decides
whether the warning is shown, never what the code gets.
"""

import ast
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from agent.cli.shared.client import AdminClient
from agent.cli.shared.output import clean
from agent.cli.shared.reporting import note
from agent.foundation.errors import AtollError
from agent.logic.serving.model_signature import signature_of_metadata
from agent.logic.serving.python_function_signature import FUNCTION, advise_conversion
from agent.wire.answers.publishing import ServedMetadata

_CONVERTERS: Final = frozenset({"DataFrame", "Series", "from_dict", "from_records", "json_normalize"})


def warn_of_plain_json(metadata: str, source: Path) -> None:
    """Warn unless the file or folder ``source`` visibly converts each such input of the model."""
    signature = signature_of_metadata(metadata)
    if advise_conversion(signature) and (advice := advise_conversion(signature, {*_find_converted(source)})):
        note(f"atoll: WARNING: {clean(signature.name)} may give wrong answers: {clean(advice)}")


def warn_if_served_plain_json(client: AdminClient, name: str, version: str, source: Path) -> None:
    """Do the same for a version that is served without a test load."""
    if source.suffix != ".py" and not any(source.glob("*.py")):
        return
    with suppress(AtollError):  # the model is served either way
        metadata = ServedMetadata.read(client.get("/1/publishing/served", model=name)).metadata
        if metadata is not None and signature_of_metadata(metadata).version == version:
            warn_of_plain_json(metadata, source)


def _find_converted(source: Path) -> Iterator[str]:
    """Yield the names that ``answer`` passes to pandas as they are."""
    from agent.cli.models.code_bundling import bundled, read_fitted  # noqa: PLC0415 - slow, and few models need it

    with suppress(AtollError, OSError):  # the files may have changed since the push
        bundle = bundled(source, read_fitted(source))
        main = next(file for file in bundle.files if file.path == bundle.main)
        for function in ast.parse(main.content).body:
            if isinstance(function, ast.FunctionDef) and function.name == FUNCTION:
                yield from filter(None, map(_converted_name, ast.walk(function)))


def _converted_name(node: ast.AST) -> str:
    match node:
        case ast.Call(func=ast.Attribute(attr=called) | ast.Name(id=called), args=[ast.Name(name), *_]):
            return name if called in _CONVERTERS else ""
        case _:
            return ""
