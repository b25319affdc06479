"""JSON objects whose keys are declared once, as typed attributes, for those who write and those who read them.

    class Link(JsonObject):
        setting: str
        round_trip_ms: float | None
        distant_sites: int = 0  # may be absent, as in the answers of earlier releases

A site answers ``Link(setting="auto", round_trip_ms=None)``, and a command reads ``Link.read(decoded).setting``.

An object is still the dictionary that was sent. It has exactly the keys that it was given, in their order, including
those that only a later release declares, so ``--json`` and a site that passes an answer on lose nothing. A library of
validated records would drop such keys and fill in absent ones, and importing it would slow every command.
"""

from functools import cache
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Final,
    Never,
    Self,
    Union,
    dataclass_transform,
    get_args,
    get_origin,
    get_type_hints,
)

from agent.foundation.errors import Malformed

_REQUIRED: Final = object()


class _Key:
    """The attribute of one key."""

    def __init__(self, name: str, default: object) -> None:
        self.name = name
        self.default = default

    def __get__(self, instance: dict[str, Any] | None, owner: type) -> Any:
        if instance is None:
            return self
        value = instance.get(self.name, self.default)
        if value is _REQUIRED:
            raise Malformed(
                f"the answer lacks {self.name!r}, a key of {owner.__name__}",
                why="it may come from another release of Atoll",
                mend="use the same release as the site",
            )
        return value

    def __set__(self, instance: dict[str, Any], value: object) -> None:
        instance[self.name] = value

    def __delete__(self, instance: dict[str, Any]) -> None:
        del instance[self.name]


@dataclass_transform(kw_only_default=True, eq_default=False)
class JsonObject(dict[str, Any]):
    """The base of a declaration. An attribute with a default is a key that may be absent.

    A key that is a keyword or a method of ``dict`` is declared with a trailing underscore: ``from_``, ``values_``.
    """

    __slots__ = ()
    _keys: ClassVar[dict[str, _Key]] = {}
    """By the name of the attribute."""

    def __init_subclass__(cls) -> None:
        """Turn each annotation into an attribute that reads and writes its key."""
        cls._keys = {name: key for base in reversed(cls.__mro__) for name, key in vars(base).get("_keys", {}).items()}
        for name in cls.__annotations__:
            assert not hasattr(JsonObject, name), f"declare {cls.__name__}.{name} as {name}_"
            default = vars(cls).get(name, _REQUIRED)
            assert not isinstance(default, list | dict), f"all objects would share the default of {cls.__name__}.{name}"
            cls._keys[name] = _Key(name.removesuffix("_"), default)
            setattr(cls, name, cls._keys[name])

    def __init__(self, /, **values: Any) -> None:
        super().__init__({name.removesuffix("_"): value for name, value in values.items()})

    @classmethod
    def read(cls, decoded: dict[str, Any]) -> Self:
        """Return decoded JSON with this declaration, also in its nested objects. No value is checked or changed."""
        found = cls()
        found.update(decoded)
        for key, kind in cls.list_types().items():
            if isinstance(value := decoded.get(key), dict | list):
                found[key] = read_as(kind, value)
        return found

    @classmethod
    def merge(cls, *parts: dict[str, Any]) -> Self:
        """Return one object with the keys of all parts, which are usually objects of its base classes."""
        merged = cls()
        for part in parts:
            dict.update(merged, part)
        return merged

    @classmethod
    @cache
    def list_types(cls) -> dict[str, Any]:
        """Return the declared type of each key."""
        hints = get_type_hints(cls)
        return {key.name: hints[name] for name, key in cls._keys.items()}

    @classmethod
    def list_required(cls) -> set[str]:
        """Return the keys that are never absent."""
        return {key.name for key in cls._keys.values() if key.default is _REQUIRED}

    if TYPE_CHECKING:  # so that a look-up by string, whose key and type nothing checks, is an error

        def __getitem__(self, key: Never) -> Never: ...  # type: ignore[override]  # noqa: D105

        def get(self, key: Never, default: Never = ...) -> Never: ...  # type: ignore[override]  # noqa: D102


def is_declared(kind: Any) -> bool:
    """Whether an annotation is a subclass of ``JsonObject``."""
    return isinstance(kind, type) and issubclass(kind, JsonObject)


def read_as(kind: Any, decoded: Any) -> Any:
    """As ``JsonObject.read``, for any annotation, such as ``list[Link] | None``."""
    if not isinstance(decoded, dict | list):
        return decoded
    if is_declared(kind):
        return kind.read(decoded) if isinstance(decoded, dict) else decoded
    parts = get_args(kind)
    if get_origin(kind) in (Union, UnionType):
        for part in parts:
            if (found := read_as(part, decoded)) is not decoded:
                return found
    elif isinstance(decoded, list) and len(parts) == 1:
        return [read_as(parts[0], item) for item in decoded]
    elif isinstance(decoded, dict) and len(parts) > 1:
        return {key: read_as(parts[1], value) for key, value in decoded.items()}
    return decoded
