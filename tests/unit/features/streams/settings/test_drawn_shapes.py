"""Drawn lines and zones apply until those of the settings change."""

import pytest

from agent.features.streams.daemon.page import PageStreams
from agent.features.streams.settings.drawn_shapes import FILE_NAME, DrawnShapes
from agent.features.streams.settings.sections import SourceSection
from agent.foundation.errors import UsageError

LINE = [[0.5, 0], [0.5, 1]]
SOURCES = {"door": SourceSection("/door.mp4", lines={"old": LINE}), "yard": SourceSection("/yard.mp4")}


def test_a_drawing_lasts_until_the_settings_have_other_shapes(tmp_path):
    DrawnShapes(tmp_path).save(SOURCES, "door", {"lines": {"new": LINE}})
    shapes = DrawnShapes(tmp_path)
    assert shapes.applied(SOURCES) == SOURCES | {"door": SourceSection("/door.mp4", lines={"new": LINE})}
    edited = {"door": SourceSection("/door.mp4", lines={"edited": LINE})}
    assert (shapes.applied(edited), shapes.applied({})) == (edited, {})


@pytest.mark.parametrize("wrong", [{"lines": {"a": [[0, 0], [2, 0]]}}, {"zones": {"a": LINE}}, {"lines": None}])
def test_shapes_that_the_settings_would_refuse_are_not_stored(tmp_path, wrong):
    with pytest.raises(UsageError):
        DrawnShapes(tmp_path).save(SOURCES, "door", wrong)
    assert not (tmp_path / FILE_NAME).exists()


@pytest.mark.parametrize("content", [b"\xff", b"[]", b'{"door": {}}', b'{"door": {"over": 1, "drawn": {"lines": 1}}}'])
def test_a_damaged_file_leaves_the_settings_in_effect(tmp_path, content):
    (tmp_path / FILE_NAME).write_bytes(content)
    assert DrawnShapes(tmp_path).applied(SOURCES) == SOURCES


def test_only_admins_get_pictures_and_shapes():
    routes = PageStreams(None, None, None, None).routes()
    assert {route.role for route in routes if route.path.startswith("/1/sources")} == {"admin"}
