"""The tiny people detector in the forms in which Ultralytics exports a network."""

from pathlib import Path

import onnx

PEOPLE = Path(__file__).parents[1] / "examples/people/people.onnx"
_HEAD = '<ir_version: 8, opset_import: ["" : 20]>'
_BEFORE = """g (float[1,3,640,640] images) => (uint8[1,3,360,640] image)
<int64[1] top = {140}, int64[1] bottom = {500}, int64[1] rows = {2}, float white = {255.01}> {
    middle = Slice(images, top, bottom, rows)
    bytes = Mul(middle, white)
    image = Cast<to = 2>(bytes)
}"""
_CANDIDATES = """g (float[1,32,5] boxes) => (float[1,6,64] output0)
<float[5,6] form = {0.5,0,-1,0,0,0, 0,0.5,0,-1,0,0, 0.5,0,1,0,0,0, 0,0.5,0,1,0,0, 0,0,0,0,0,1},
 float[6] down = {0,140,0,0,0,0}, float[6] beside = {1,141,0,0,0,-0.01}> {
    centred = MatMul(boxes, form)
    best = Add(centred, down)
    second = Add(centred, beside)
    both = Concat<axis = 1>(second, best)
    output0 = Transpose<perm = [0, 2, 1]>(both)
}"""
_OBJECTS = """g (float[1,32,5] boxes) => (float[1,32,6] output0)
<int64[6] pads = {0,0,0,0,0,1}, float[6] down = {0,140,0,140,0,1}> {
    longer = Pad(boxes, pads)
    output0 = Add(longer, down)
}"""


def people_as_yolo(*, is_end_to_end=False, **notes) -> bytes:
    """Return a model for pictures of 16:9 in a square letterbox. Unless end to end, it finds everybody twice."""
    model = onnx.load(PEOPLE)
    before, after = (
        onnx.parser.parse_model(_HEAD + text).graph for text in (_BEFORE, _OBJECTS if is_end_to_end else _CANDIDATES)
    )
    nodes, weights = (
        [entry for graph in (before, model.graph, after) for entry in getattr(graph, part)]
        for part in ("node", "initializer")
    )
    model.graph.CopyFrom(onnx.helper.make_graph(nodes, "yolo", before.input, after.output, weights))
    usual = {"task": "detect", "stride": "32", "imgsz": "[640, 640]", "names": "{0: 'car', 1: 'person'}"}
    onnx.helper.set_model_props(model, usual | {"end2end": str(is_end_to_end)} | notes)
    return model.SerializeToString()
