import pytest

from agent.foundation.errors import Malformed
from agent.logic.distribution import tensor_layout
from agent.logic.distribution.tensor_layout import TensorPlace, build_layout, encode_layout, parse_layout

CONTENT = bytes(range(100))


def layout(*places):
    return build_layout(
        (TensorPlace(*place, 1) for place in places), len(CONTENT), lambda at, length: CONTENT[at : at + length]
    )


def test_what_a_header_says_wrongly_is_left_out():
    found = layout(("b", 50, 50), ("a", 0, 20), ("in a", 10, 5), ("long", 20, 81), ("empty", 30, 0), ("early", -1, 5))
    assert [(tensor.start, tensor.end) for tensor in found] == [(0, 20), (50, 100)]
    assert parse_layout(encode_layout(found), 100) == found


def test_of_too_many_tensors_the_largest_stay(monkeypatch):
    monkeypatch.setattr(tensor_layout, "TENSORS_MAX", 2)
    assert [tensor.start for tensor in layout(("a", 0, 9), ("b", 10, 1), ("c", 20, 5))] == [0, 20]


def test_tensors_of_one_name_are_told_apart_by_their_order():
    first, second = layout(("", 0, 10), ("", 10, 10))
    assert first.name != second.name
    assert [tensor.name for tensor in layout(("", 5, 20), ("", 50, 10))] == [first.name, second.name]


def test_a_layout_that_does_not_fit_is_refused():
    one, two = layout(("a", 0, 20), ("b", 50, 50))
    whole = encode_layout((one, two))
    wrong = ((two, one), (one._replace(width=3),), (one._replace(length=0),), (two._replace(length=51),))
    for encoded in (b"", b"\x02" + whole[1:], whole[:-1], *map(encode_layout, wrong)):
        with pytest.raises(Malformed):
            parse_layout(encoded, 100)
