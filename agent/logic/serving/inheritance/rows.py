"""Fits the note of a trained model to a version that takes named arguments or rows."""

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, TypeAlias

import orjson

from agent.logic.bundles.column_kinds import listed_columns
from agent.logic.serving.inheritance.contract import CLASS, NUMBER, PROBABILITIES, UNKNOWN, Contract
from agent.logic.serving.named.answers import AS_BOOLEAN, AS_INTEGER, CONFIDENCE
from agent.logic.serving.named.model_names import ANY_COLUMN, AS_TEXT, IMAGE, ModelNames, fits

Path: TypeAlias = tuple[str, ...]
_MADE_FROM = {AS_BOOLEAN: CLASS, AS_INTEGER: CLASS, AS_TEXT: CLASS, CONFIDENCE: PROBABILITIES}


def inherited_names(contract: Contract, names: ModelNames) -> tuple[ModelNames, list[str]]:
    """Return the note with all that it can inherit, and each remaining difference with its remedy."""
    if not names.columns:
        return names, [f"it takes only tensors, because {names.tensors_only}; define predict"]
    read = [column.name for column in names.columns]
    differences = []
    is_single = contract.is_python and len(contract.arguments) == len(read) == 1
    if is_single and (names.columns[0].type == IMAGE or read == contract.columns):
        names = replace(names, argument=contract.arguments[0])
        read = contract.columns
    if (new := [name for name in read if name not in contract.arguments]) and ANY_COLUMN not in contract.optional:
        differences.append(f"it needs {listed_columns(new)}, which requests may lack; train without that")
    known = {*read, *(column.name for column, _ in names.unused)}
    template, lacking = _template(contract.form, names)
    differences.extend(
        f"its responses lack {'.'.join(path)!r}, whose meaning is not certain; return that key from predict"
        if path
        else "its responses have another form; push a first version that returns a dict, with the keys of predict"
        for path in lacking
    )
    differences.extend(
        f"{'.'.join(path)!r} has another type in its responses; return that key from predict as applications expect it"
        for path in _find_changed_types(contract.form, names)
    )
    unread = tuple(name for name in (*contract.arguments, *contract.optional) if name not in known)
    fitted = replace(names, unread=unread, template=template)
    if not fits(fitted.written()):
        return replace(names, argument=""), ["it inherits nothing, because its names are too long; use fewer columns"]
    return fitted, differences


def _find_changed_types(form: Any, names: ModelNames) -> Iterator[Path]:
    """Yield the fields that both answers have, but one as an object and the other not, or one as a text.

    A list of probabilities does not say which class has which place, so it cannot be made from an object.
    """
    for path, meaning in _own_fields(names):
        served = form
        for key in path:
            served = served.get(key) if isinstance(served, dict) else None
        if served is None or meaning == UNKNOWN or _MADE_FROM.get(str(served)) == meaning:
            continue
        was_object = isinstance(served, dict) or served == PROBABILITIES
        is_object = meaning == PROBABILITIES
        if was_object != is_object or (served == CLASS and meaning == NUMBER):
            yield path


def displaced_keys(names: ModelNames) -> list[str]:
    """Return the keys of the model's own answer that the inherited form leaves out, or gives another value."""
    taken = {path[0] for path, _, _ in names.fields if path}
    displaced = []
    for path, _ in _own_fields(names):
        is_replaced = path[0] in taken and (path, "", path) not in names.fields
        if is_replaced or not names.has_room_for_own_keys:
            displaced.append(".".join(path))
    return displaced


def _template(form: Any, names: ModelNames) -> tuple[str, list[Path]]:
    """Return ``ModelNames.template``, and the fields of the form that it lacks."""
    own = dict(_own_fields(names))
    if form is None or (form == UNKNOWN and not own):
        return "", []
    wanted = dict(_fields(form, (), own))
    sources = {path: source for path in wanted if (source := _source(path, wanted, own)) is not None}
    fields = [(path, wanted[path] if _converts(wanted[path], own[at]) else "", at) for path, at in sources.items()]
    if len(names.entries) > 1 and () not in wanted:  # the author wants the further keys of predict too
        used = {path[0] for path in (*sources, *sources.values())}
        fields += [(path, "", path) for path in own if path[0] not in used]
    is_needed = sources and {*fields} != {(path, "", path) for path in own}
    return orjson.dumps(fields).decode() if is_needed else "", [path for path in wanted if path not in sources]


def _converts(wanted: str, own: str) -> bool:
    return _MADE_FROM.get(wanted) == own


def _source(path: Path, wanted: dict[Path, str], own: dict[Path, str]) -> Path | None:
    """Return the model's field of the same name, or else the only one with the same meaning."""
    meaning = wanted[path]
    if path in own:
        return None if own[path] == CLASS and meaning in (NUMBER, CONFIDENCE) else path
    alike = [at for at in own if own[at] == _MADE_FROM.get(meaning, meaning) != UNKNOWN]
    is_only = len(wanted) == 1 if meaning == NUMBER else [*wanted.values()].count(meaning) == 1
    return alike[0] if len(alike) == 1 and is_only else None


def _fields(form: Any, path: Path, own: dict[Path, str]) -> Iterator[tuple[Path, str]]:
    if not isinstance(form, dict):
        inner = [at for at in own if form == PROBABILITIES and at[:-1] == path and own[at] == UNKNOWN]
        is_spelt_out = inner and PROBABILITIES not in own.values()  # predict has a key for each class
        yield from ((at, UNKNOWN) for at in inner) if is_spelt_out else [(path, form)]
    elif path in own:
        yield path, UNKNOWN
    else:
        for key, value in form.items():
            yield from _fields(value, (*path, key), own)


def _own_fields(names: ModelNames) -> Iterator[tuple[Path, str]]:
    """Yield the path and the meaning of each field in the model's own answer."""
    targets = {(column.name,) for column, _ in names.unused}
    if names.prediction is not None:
        for term in names.prediction.values:
            yield (term.column,), NUMBER
        if names.prediction.classes:
            yield from _classified(())
    for entry in names.entries:
        if entry.is_probabilities:
            parent = entry.path if len(names.entries) > 1 else ()
            yield from _classified(parent)
        elif entry.classes:
            yield entry.path, CLASS
        elif entry.path in targets:
            yield entry.path, NUMBER
        else:
            yield entry.path, UNKNOWN


def _classified(path: Path) -> list[tuple[Path, str]]:
    return [((*path, "class"), CLASS), ((*path, "probabilities"), PROBABILITIES)]
