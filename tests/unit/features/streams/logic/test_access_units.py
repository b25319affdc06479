"""Where pictures end, and which are damaged."""

from agent.features.streams.logic.access_units import MARKERS_CHECKED, PICTURE_BYTES_MAX, AccessUnits

SPS, KEY, FIRST, SECOND = b"\0\0\1\x67ab", b"\0\0\1\x65\x88a", b"\0\0\1\x41\x9aa", b"\0\0\1\x41\x10a"


def add(units, payload, *, is_marked=True, follows_loss=False):
    return [*units.add(payload, is_marked=is_marked, follows_loss=follows_loss)]


def trusting() -> AccessUnits:
    units = AccessUnits("h264")
    for _ in range(MARKERS_CHECKED + 1):
        add(units, FIRST)
    return units


def test_a_marker_ends_a_picture_but_not_its_parameter_sets():
    units = trusting()
    assert add(units, SPS) == []
    assert add(units, KEY) == [(SPS + KEY, True)]


def test_markers_after_each_slice_are_never_trusted():
    units = AccessUnits("h264")
    assert [unit for part in [FIRST, SECOND] * 9 for unit in add(units, part)] == [(FIRST + SECOND, False)] * 8


def test_a_picture_whose_end_is_lost_is_empty_and_the_next_key_frame_is_whole():
    units = trusting()
    add(units, FIRST, is_marked=False)
    assert add(units, KEY, follows_loss=True) == [(b"", False), (KEY, True)]


def test_a_picture_without_its_first_slice_is_empty():
    units = AccessUnits("h264")
    assert add(units, SECOND) + add(units, FIRST) == [(b"", False)]


def test_a_picture_beyond_the_limit_is_empty():
    assert add(trusting(), KEY + b"x" * PICTURE_BYTES_MAX) == [(b"", True)]
