"""ONNX files, through everything that reads or rewrites one outside ONNX Runtime."""

import io
from contextlib import suppress

import onnx
from google.protobuf.message import DecodeError as Unparsed

from agent.drivers.model_files.joined_files import split
from agent.drivers.model_files.non_onnx_file_detection import wrong_file_type
from agent.features.language.logic.attention_window import attention_window
from agent.foundation.errors import Malformed, Refused
from agent.logic.serving.onnx.class_labels import labels_in
from agent.logic.serving.onnx.external_data import weights_file
from agent.logic.serving.onnx.graph import Unreadable
from agent.logic.serving.onnx.half_attention import with_half_attention
from agent.logic.serving.onnx.map_and_sequence_rewriting import with_tensors_only
from agent.logic.serving.onnx.metadata_props import encoded_notes, read_notes
from agent.logic.serving.onnx.operator_fusion import with_fused_operators
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError
from agent.logic.serving.onnx.row_independence import why_rows_depend
from agent.logic.serving.onnx.row_independence_of_operators import RULES
from tests.fuzz.harness import ROOT
from tests.fuzz.mutations import INTEGERS, mutate_text
from tests.unit.logic.serving.onnx import test_half_attention
from tests.unit.logic.serving.onnx import test_operator_fusion as fusion
from tests.unit.logic.serving.onnx.row_graphs import _signature

REFUSALS = (Malformed, Refused, Unreadable)
SIGNATURE = _signature(onnx.load_from_string(fusion.model(fusion.HARD_SWISH)))
ATTRIBUTES = {"INT": 1, "INTS": [1, 1], "STRING": "nchw->nc"}


def seeds():
    yield from map(fusion.model, (fusion.HARD_SWISH, fusion.HARD_SIGMOID, fusion.TWO_CLIPS, fusion.WEIGHTED))
    yield onnx.parser.parse_model(test_half_attention.TEXT).SerializeToString()
    yield from (path.read_bytes() for path in sorted((ROOT / "tests/recorded/converted-models").iterdir()))
    decoder = onnx.load(ROOT / "agent/cli/doctor/gpu/models/text/model.onnx", load_external_data=False)
    nodes = {node.op_type: node for node in decoder.graph.node}.values()
    weights = [tensor for tensor in decoder.graph.initializer if tensor.external_data][:2]
    yield onnx.helper.make_model(
        onnx.helper.make_graph(nodes, "g", decoder.graph.input, [], weights)
    ).SerializeToString()
    yield (ROOT / "examples/double.onnx").read_bytes() + encoded_notes({"names": "{0: 'cat', 1: 'dog'}"})
    for operator in {rule: name for name, rule in RULES.items()}.values():
        yield from (model_with(operator, other) for other in "xc")


def model_with(operator, other):
    """A model with one such operator, whose further inputs are the first one or a constant."""
    model = onnx.parser.parse_model(
        '<opset_import: ["" : 18]> g (float[N,3,H,W] x) => (float[N] y) <int64[1] c = {1}> {s = Shape(x)}'
    )
    schema = onnx.defs.get_schema(operator)
    given = {name: ATTRIBUTES.get(attribute.type.name) for name, attribute in schema.attributes.items()}
    model.graph.node.append(onnx.helper.make_node(operator, ["x", *other * (len(schema.inputs) - 1)], ["y"], **given))
    return model.SerializeToString()


def mutate(data, random):
    """Change, repeat or drop one field, and keep the lengths of the messages around it right."""
    with suppress(Unparsed, ValueError, IndexError):
        messages, places = [onnx.load_from_string(data)], []
        for message in messages:
            for field, value in message.ListFields():
                values = value if field.is_repeated else [value]
                places += [(message, field, at, element) for at, element in enumerate(values)]
                messages.extend(values if field.message_type else ())
        field = random.choice([*dict.fromkeys(place[1] for place in places)])
        (message, _, at, old), (*_, new) = random.choices([place for place in places if place[1] is field], k=2)
        if isinstance(old, int | float):
            new = random.choice((*INTEGERS, old + 1, old - 1, -old))
        elif isinstance(old, str) and not random.randrange(4):
            new = random.choice([*RULES]) if field.name == "op_type" else mutate_text(old.encode(), random).decode()
        if field.is_repeated:
            values, step = getattr(message, field.name), random.randrange(4)
            if step != 0:
                values.insert(at + 1, new)
            if step != 1:
                del values[at]
        elif field.message_type or new == old:
            message.ClearField(field.name)
        else:
            setattr(message, field.name, new)
        return messages[0].SerializeToString()
    return data


def run(data, _folder):
    wrong_file_type(io.BytesIO(data))
    why_rows_depend(data, SIGNATURE)
    with_fused_operators(data)
    with_tensors_only(data)
    split(data)
    labels_in(read_notes(data))
    weights_file(data)
    if attention_window(data) is not None:
        with suppress(DecodeError):
            with_half_attention(data, has_half_products=True)
