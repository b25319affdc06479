"""The field reader agrees with protobuf's own parser."""

import pytest
from onnx import AttributeProto

from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, Kind, fields


def test_each_field_is_told_with_its_place() -> None:
    made = AttributeProto(name="axis", i=-1, f=1.5, ints=[300]).SerializeToString()
    view = memoryview(made)
    found = {number: (kind, begin, end) for number, kind, begin, end in fields(view, 0, len(view))}
    assert found[3] == (Kind.NUMBER, 0, 2**64 - 1)
    assert (found[2][0], found[2][2] - found[2][1]) == (Kind.FIXED, 4)
    kind, begin, end = found[1]
    assert (kind, bytes(view[begin:end])) == (Kind.BYTES, b"axis")


@pytest.mark.parametrize(
    ("content", "why"), [(b"\x00", "no number"), (b"\x0a\x05a", "cut off"), (b"\x08" + b"\xff" * 11, "does not end")]
)
def test_what_is_no_message_is_broken(content: bytes, why: str) -> None:
    with pytest.raises(DecodeError, match=why):
        list(fields(memoryview(content), 0, len(content)))
