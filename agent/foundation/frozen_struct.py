"""The base of immutable records, such as messages, events and settings.

    class Ping(Struct):
        sequence: int
        rumors: tuple[Rumor, ...] = ()

This behaves as ``@dataclass(frozen=True, slots=True)``: ``field``, ``fields``, ``replace`` and ``asdict`` of
``dataclasses`` work on it. But a dataclass compiles six methods when it is defined, and a site defines a thousand such
classes at every start. A struct of msgspec has these methods in C.

Its ``__post_init__`` can check fields, but not set them. A class that has to, or has an abstract base, is a dataclass.
"""

import copy
import dataclasses
import sys
from typing import Any, dataclass_transform

import msgspec
from msgspec.structs import astuple


class _DataclassFields:
    """The attribute by which ``dataclasses`` knows a class. Few classes are asked, so it is built on first use."""

    def __init__(self, defaults: dict[str, Any]) -> None:
        self._defaults = defaults

    def __get__(self, instance: object, owner: Any) -> Any:
        bases = [getattr(base, "__annotations__", {}) for base in reversed(owner.__mro__)]
        kinds = {name: kind for annotations in bases for name, kind in annotations.items()}
        namespace = {
            "__annotations__": {name: kinds[name] for name in owner.__struct_fields__},
            "__doc__": owner.__name__,  # or ``dataclass`` would write one, slowly
            "__module__": owner.__module__,
        }
        for name, default in self._defaults.items():
            # ``dataclass`` changes a field, and another thread or a subclass may be using this one.
            namespace[name] = copy.copy(default) if isinstance(default, dataclasses.Field) else default
        declare = dataclasses.dataclass(init=False, repr=False, eq=False, kw_only=not owner.__match_args__)
        twin: Any = declare(type(owner.__name__, (), namespace))
        owner.__dataclass_fields__ = twin.__dataclass_fields__
        return twin.__dataclass_fields__


class _StructType(msgspec.StructMeta):
    """Translates ``dataclasses.field`` for msgspec."""

    _defaults: dict[str, Any]
    """As they were declared, in the class or its bases."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any], /, **options: Any) -> "_StructType":
        defaults = {key: value for base in reversed(bases) for key, value in getattr(base, "_defaults", {}).items()}
        for key in _read_annotations(namespace).keys() & namespace.keys():
            defaults[key] = declared = namespace[key]
            if isinstance(declared, dataclasses.Field):
                assert declared.init, f"{name} sets {key} itself, so it must be a dataclass"
                namespace[key] = _translate(declared)
        namespace |= {"_defaults": defaults, "__dataclass_fields__": _DataclassFields(defaults)}
        made = super().__new__(cls, name, bases, namespace, **options)
        fields = {key: value for key, value in defaults.items() if isinstance(value, dataclasses.Field)}
        if ignored := {key for key, field in fields.items() if not field.compare}:
            _compare_only(made, [key for key in made.__struct_fields__ if key not in ignored])
        if "__repr__" not in namespace and not all(field.repr for field in fields.values()):
            made.__repr__ = _show_public_fields  # type: ignore[method-assign,assignment]
        return made


def _read_annotations(namespace: dict[str, Any]) -> dict[str, Any]:
    """Return those of a class that is being defined. Since Python 3.14, its body has a function in their place."""
    if sys.version_info >= (3, 14):
        import annotationlib  # noqa: PLC0415 - earlier versions lack it

        if annotate := annotationlib.get_annotate_from_class_namespace(namespace):
            return annotationlib.call_annotate_function(annotate, annotationlib.Format.FORWARDREF)
    return dict(namespace.get("__annotations__", {}))


def _translate(field: dataclasses.Field[Any]) -> Any:
    if field.default_factory is not dataclasses.MISSING:
        return msgspec.field(default_factory=field.default_factory)
    return msgspec.field() if field.default is dataclasses.MISSING else field.default


def _compare_only(kind: Any, names: list[str]) -> None:
    def read(struct: object) -> tuple[Any, ...]:
        return tuple([getattr(struct, name) for name in names])

    def is_equal(self: object, other: object) -> Any:
        return read(self) == read(other) if type(other) is type(self) else NotImplemented

    kind.__eq__, kind.__ne__ = is_equal, object.__ne__
    kind.__hash__ = lambda self: hash(read(self))


def _show_public_fields(self: Any) -> str:
    shown = (f"{field.name}={getattr(self, field.name)!r}" for field in dataclasses.fields(self) if field.repr)
    return f"{type(self).__name__}({', '.join(shown)})"


@dataclass_transform(frozen_default=True, field_specifiers=(dataclasses.field,))
class Struct(msgspec.Struct, metaclass=_StructType, frozen=True):
    """An immutable record. A subclass may pass ``kw_only=True`` or ``order=True`` after its bases."""

    def __hash__(self) -> int:
        """Leave out the address of the class, which msgspec includes: a set's order would differ between runs."""
        return hash(astuple(self))
