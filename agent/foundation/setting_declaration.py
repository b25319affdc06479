"""Declares the fields of a dataclass as settings of a site; docs/contribute.md shows how.

The sections are in ``agent.config.sections``. This module is below them because pure code owns one: ``MinimumPrivacy``.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, field
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final, Literal, NamedTuple, TypeVar, cast

from agent.foundation.toml_reading import Between

T = TypeVar("T")

SetBy = Literal["any admin", "delegated", "file only"]
ANY_ADMIN: Final = "any admin"
"""Documents of the catalog may set it: no value gives anybody more access to data than the default does."""
DELEGATED: Final = "delegated"
"""Documents may set it where the site's file delegates it.

For data, the code that may see them, who can connect to the site, and where the site connects to.
"""
FILE_ONLY: Final = "file only"
"""No document may set it, because an admin could take over the site.

An admin could take another identity, delegate to themselves, run any program, or be sent the agent's environment or
the frames of any camera in its network.
"""

REQUIRED: Any = MISSING
"""In place of a default."""

IsStricter = Callable[[Any, Any], bool]
"""Whether the second value forbids something that the first allows."""


class AtLeast(Between):
    """A range whose upper end is beyond any machine, so that the manual leaves it out."""


class Declaration(NamedTuple):
    """The arguments of ``setting``, ``section`` or ``named_tables``."""

    set_by: SetBy = FILE_ONLY
    is_live: bool = False
    stricter: IsStricter | None = None
    harmless: tuple[object, ...] = ()
    example: object = None
    holds_secret: Callable[[Any], bool] | None = None
    is_private: bool = False
    is_source: bool = False
    least: float | None = None


def setting(
    default: T,
    set_by: SetBy,
    *,
    is_live: bool = False,
    stricter: IsStricter | None = None,
    harmless: tuple[T, ...] = (),
    example: object = None,
    holds_secret: Callable[[Any], bool] | None = None,
    is_private: bool = False,
    is_source: bool = False,
    least: float | None = None,
) -> T:
    """Declare a key. Its annotation validates it, and the docstring below it is its text for operators.

    Args:
        default: the value if nobody sets it, or ``REQUIRED``.
        set_by: ``ANY_ADMIN``, ``DELEGATED`` or ``FILE_ONLY``.
        is_live: a running site applies a change. A key of a named table follows ``named_tables`` instead.
        stricter: finds the changes that apply ahead of their rollout. Such a value must never keep the agent from
            starting, as nothing would take it back.
        harmless: values that loosen nothing, and so need no delegation.
        example: what the example file shows if the default is no value, such as None.
        holds_secret: finds the values that no document may have, as every member can read the catalog.
        is_private: admins at other sites and support bundles do not get the value.
        is_source: the text is a path if it begins with a slash, and otherwise the address of a camera or sensor.
        least: for a limit that the site derives if it is None: the lowest result, which is shown in place of None.
    """
    example = example if least is None else least
    declared = Declaration(set_by, is_live, stricter, harmless, example, holds_secret, is_private, is_source, least)
    initial: dict[str, Any] = {"default_factory": dict} if default == {} else {"default": default}
    return cast("T", field(**initial, repr=holds_secret is None, metadata={Declaration: declared}))


def section(part: Callable[[], T], *, stricter: IsStricter | None = None) -> T:
    """Declare a section, whose text is the docstring of ``part``. ``stricter`` compares whole sections."""
    return field(default_factory=part, metadata={Declaration: Declaration(stricter=stricter)})


def named_tables(*, example: str, is_live: bool = False, stricter: IsStricter | None = None) -> Mapping[str, Any]:
    """Declare tables with free names, such as ``[datasets.mnist]``. Each is delegated and reloaded as a whole.

    Args:
        example: the name in the example file.
        is_live: a running site applies new, changed and removed tables.
        stricter: compares whole tables; the second is None if the table is removed.
    """
    declared = Declaration(is_live=is_live, stricter=stricter, example=example)
    return field(default_factory=lambda: MappingProxyType({}), metadata={Declaration: declared})


class NamedTables(NamedTuple):
    """The same for a feature's ``Section``. The other fields are the arguments of ``named_tables``."""

    count_max: int
    example: str
    is_live: bool = False
    stricter: IsStricter | None = None


class NamesPath(ABC):
    """A table whose keys may stand for a file or folder, as a URL can. The sandbox hides it like all named paths."""

    __slots__ = ()

    @property
    @abstractmethod
    def path(self) -> Path | None:
        """That file or folder, if there is one."""


def declaration_of(entry: Field[Any]) -> Declaration:
    """Return how a field is declared.

    Raises:
        TypeError: it is an ordinary field.
    """
    if Declaration not in entry.metadata:
        raise TypeError(f"{entry.name} does not say who may set it; declare it with setting(), see docs/contribute.md")
    declared: Declaration = entry.metadata[Declaration]
    return declared
