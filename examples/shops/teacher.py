"""Makes a stand-in for a large teacher model such as DETR, which would take seconds for each frame."""

import onnx
from onnx.helper import make_node

DAYLIGHT = 112.0  # the mean of the sample video's pixels


def write_teacher(detector, path):
    """Save the detector with a first step that brightens each picture to daylight."""
    model = onnx.load(detector)
    (first,) = (node for node in model.graph.node if "image" in node.input)
    first.input[0] = "brightened"
    nodes = [
        make_node("Cast", ["image"], ["pixels"], to=onnx.TensorProto.FLOAT),
        make_node("ReduceMean", ["pixels"], ["mean"]),
        make_node("Constant", [], ["daylight"], value_float=DAYLIGHT),
        make_node("Div", ["daylight", "mean"], ["gain"]),
        make_node("Mul", ["pixels", "gain"], ["brightened"]),
    ]
    for place, node in enumerate(nodes):
        model.graph.node.insert(place, node)
    onnx.save(model, path)
    return path
