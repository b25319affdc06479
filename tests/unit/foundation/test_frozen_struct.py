import copy
import math
from dataclasses import MISSING, asdict, field, fields, is_dataclass, replace
from typing import ClassVar, Generic, TypeVar

import pytest

from agent.foundation.frozen_struct import Struct

T = TypeVar("T")


class Point(Struct, order=True):
    DIMENSIONS: ClassVar[int] = 2
    x: float
    y: float = 0

    def __post_init__(self) -> None:
        if self.x < 0:
            raise ValueError("x is negative")


class Login(Struct):
    name: str = field(metadata={"is_live": True})
    secret: str = field(default="", repr=False)
    seen_at: float = field(default=0.0, compare=False)


class LoginAt(Login):
    places: list[Point] = field(default_factory=list)


class Box(Struct, Generic[T], kw_only=True):
    label: str = ""
    content: T


def test_it_cannot_be_changed():
    with pytest.raises(AttributeError):
        Point(1).x = 2


def test_the_functions_of_dataclasses_work():
    login = LoginAt("ann", places=[Point(1, 2)])
    assert is_dataclass(login)
    assert asdict(login) == {"name": "ann", "secret": "", "seen_at": 0.0, "places": [{"x": 1, "y": 2}]}
    assert replace(Box(content=1), label="a") == Box[int](label="a", content=1)
    assert copy.deepcopy(login) == login


def test_fields_are_as_declared_whichever_class_is_asked_first():
    assert [column.name for column in fields(Login)] == ["name", "secret", "seen_at"]
    name, secret, _, places = fields(LoginAt)
    assert (name.type, name.default, name.metadata) == (str, MISSING, {"is_live": True})
    assert (secret.default, places.default_factory) == ("", list)
    assert [column.name for column in fields(Point)] == ["x", "y"]


def test_a_copy_is_checked_too():
    with pytest.raises(ValueError, match="negative"):
        replace(Point(1), x=-1)


def test_each_instance_gets_its_own_default():
    assert LoginAt("ann").places is not LoginAt("ann").places


def test_the_hash_is_that_of_the_values_so_that_simulations_repeat():
    assert hash(Point(1, 2)) == hash((1, 2))


def test_it_compares_as_a_tuple_but_only_within_its_class():
    assert Point(1, 2) < Point(2, 1)
    assert Point(1, math.nan) == Point(1, math.nan)
    assert Point(1, 2) != (1, 2)
    assert Login("ann") != LoginAt("ann")


def test_a_field_can_be_left_out_of_comparisons():
    early, late = Login("ann", seen_at=1), Login("ann", seen_at=2)
    assert (early == late, early != late, len({early, late})) == (True, False, 1)
    assert early != Login("bob")
    assert LoginAt("ann", seen_at=1) == LoginAt("ann") != LoginAt("ann", places=[Point(1)])


def test_a_secret_is_not_shown():
    assert repr(Point(1)) == "Point(x=1, y=0)"
    assert repr(LoginAt("ann", "hidden")) == "LoginAt(name='ann', seen_at=0.0, places=[])"


def test_a_pattern_takes_the_fields_in_order():
    assert LoginAt.__match_args__ == ("name", "secret", "seen_at", "places")
