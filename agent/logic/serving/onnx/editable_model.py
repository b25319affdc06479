"""A model as protobuf messages of ONNX's schema, to be changed and written again; its weights stay where they are.

``packaging/compile_protocol.py`` compiles the schema into ``onnx_schema.desc``, so sites need no ``onnx`` package (31
MB). Fields that a newer ONNX has added are kept.
"""

from collections.abc import Iterator, Mapping, MutableSequence, Sequence
from functools import cache
from typing import TYPE_CHECKING, Any, Final, TypeVar

from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, delimited, take_out

if TYPE_CHECKING:
    from onnx import ModelProto, NodeProto

FLOAT: Final = 1
FLOAT16: Final = 10
DOUBLE: Final = 11
"""``TensorProto.DataType``."""

_ATTRIBUTE_FORMS: Final = {float: ("f", "FLOAT"), int: ("i", "INT"), bytes: ("s", "STRING")}
"""Field of ``AttributeProto`` and ``AttributeType`` for each kind of value but tensors."""
_Message = TypeVar("_Message")


class EditableModel:
    """An ONNX model whose graph can be changed.

    ``proto`` is the model without the initializers of its main graph, which may have 2 GiB and which protobuf would
    copy twice.
    """

    def __init__(self, content: bytes) -> None:
        """Parse the model.

        Raises:
            DecodeError: it is no ONNX model.
        """
        from google.protobuf.message import DecodeError as Unparsed  # noqa: PLC0415 - see ``_schema``

        self.proto: ModelProto = message("ModelProto")
        self._graph_field = self.proto.DESCRIPTOR.fields_by_name["graph"].number
        self._weights_field = self.proto.graph.DESCRIPTOR.fields_by_name["initializer"].number
        self._weights: list[memoryview] = []
        rest, graphs = take_out(memoryview(content), self._graph_field)
        if not graphs:
            raise DecodeError("it holds no graph")
        try:
            self.proto.MergeFromString(rest)
            for graph in graphs:
                rest, weights = take_out(graph, self._weights_field)
                self.proto.graph.MergeFromString(rest)
                self._weights += weights
        except Unparsed as error:
            raise DecodeError(str(error)) from None

    def initializers(self) -> Iterator[Any]:
        """Yield a copy of each initializer of the main graph; raises ``DecodeError`` for a damaged one."""
        from google.protobuf.message import DecodeError as Unparsed  # noqa: PLC0415 - see ``_schema``

        try:
            yield from map(_schema()["onnx.TensorProto"].FromString, self._weights)
        except Unparsed as error:
            raise DecodeError(str(error)) from None

    def finish(self) -> bytes:
        """Return the file, with its weights; ``proto`` has no graph afterwards."""
        graph: list[bytes | memoryview] = [self.proto.graph.SerializeToString()]
        for weight in self._weights:
            graph += delimited(self._weights_field, weight)
        self.proto.ClearField("graph")
        return b"".join([self.proto.SerializeToString(), *delimited(self._graph_field, *graph)])


def message(kind: str, /, **values: object) -> Any:
    """Return a new message of the schema, such as a ``NodeProto``; inner messages may be given as dictionaries."""
    return _schema()[f"onnx.{kind}"](**values)


def new_node(operator: str, inputs: Sequence[str], outputs: Sequence[str], **attributes: object) -> "NodeProto":
    """Return a node with one of ONNX's own operators."""
    node: NodeProto = message("NodeProto", op_type=operator, input=inputs, output=outputs)
    for name, value in attributes.items():
        add_attribute(node, name, value)
    return node


def add_attribute(node: "NodeProto", name: str, value: object) -> None:
    """Add a number, bytes or a ``TensorProto``."""
    field, kind = _ATTRIBUTE_FORMS.get(type(value), ("t", "TENSOR"))
    node.attribute.append(message("AttributeProto", name=name, type=kind, **{field: value}))


def splice(messages: MutableSequence[_Message], new: Mapping[int, Sequence[_Message]]) -> None:
    """Put any number of messages in the place of each of these indices; the others are not copied."""
    for at in sorted(new, reverse=True):
        del messages[at]
        for message in reversed(new[at]):
            messages.insert(at, message)


@cache
def _schema() -> Any:
    """Return the message classes by name, from a pool of their own, because a process may have ``onnx`` too.

    Most models need no change, so only a process that changes one pays for protobuf (4 MiB).
    """
    from importlib.resources import files  # noqa: PLC0415 - only for the schema

    from google.protobuf import descriptor_pb2, message_factory  # noqa: PLC0415 - see above

    compiled = files("agent.logic.serving.onnx").joinpath("onnx_schema.desc").read_bytes()
    return message_factory.GetMessages(descriptor_pb2.FileDescriptorSet.FromString(compiled).file)
