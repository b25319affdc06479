"""A drawing keeps its place in the scene."""

from agent.features.streams.settings.drawn_shapes import DrawnShapes
from agent.features.streams.settings.sections import SourceSection

SHAPES = {"lines": {"door": [[0.5, 0], [0.5, 1]]}, "zones": {"till": [[0, 0], [1, 0], [0, 1]]}}


def drawn_on_left_half(folder, **framing):
    DrawnShapes(folder).save({"door": SourceSection(crop=(0, 0, 0.5, 1))}, "door", SHAPES)
    return DrawnShapes(folder).applied({"door": SourceSection(**framing)})["door"]


def test_a_line_and_its_inside_turn_with_the_picture(tmp_path):
    source = drawn_on_left_half(tmp_path, rotate=270)
    assert (source.lines, source.inside) == ({"door": [[0, 0.75], [1, 0.75]]}, {"door": "up"})


def test_shapes_end_at_the_edge_of_a_new_crop(tmp_path):
    source = drawn_on_left_half(tmp_path, crop=(0, 0.5, 1, 1))
    assert (source.lines, source.inside) == ({"door": [[0.25, 0], [0.25, 1]]}, {"door": "right"})
    assert sorted(source.zones["till"]) == [[0, 0], [0, 1], [0.25, 0]]


def test_shapes_that_are_cropped_away_are_reported(tmp_path):
    assert not drawn_on_left_half(tmp_path, crop=(crop := (0.6, 0, 1, 1))).zones
    assert len([*DrawnShapes(tmp_path).cropped_away({"door": SourceSection(crop=crop)})]) == 2
