"""Signature of a model that is Python code, read from the annotations of its function ``answer``.

Each input and output has a *kind*, which tells what a person sends or gets: a picture, a sound, a text. To the
protocol it is a tensor: one BYTES element with the file, the text or JSON, except for the kind ``tensor``. The kinds
are in the model's metadata, so that any gateway can convert forms and files (``kinds_of``).

The annotations are plain Python, and the code imports nothing of Atoll. They are recognized by name, so that this
module imports neither numpy nor Pillow.
"""

import inspect
import types
import typing
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Literal, get_args, get_origin

import orjson

from agent.foundation.errors import UsageError
from agent.foundation.frozen_struct import Struct
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import FREE, PLATFORM, PYTHON, Signature, TensorSpec

Kind = Literal["image", "audio", "text", "file", "json", "tensor"]

FUNCTION = "answer"
"""The function that answers requests."""
MODELS = "models"
"""Its parameter for calls of other models."""
OUTPUT = "output"
"""Name of the output, unless the function returns a ``TypedDict``."""
LISTS = "lists"
"""The note with ``Kinds.lists``."""
VALUE_TYPES = "value_types"
"""The note that ``value_types_of`` reads."""
FORMATS = "formats"
"""The note that ``formats_of`` reads."""
LIST_LENGTH_MAX = 1000
"""The gateway converts a list in one go, and a form can hardly have more fields."""
METADATA_BYTES_MAX = 65_536
"""As ``agent.wire.worker_messages.ModelLoaded``."""

_KINDS: frozenset[Kind] = frozenset(get_args(Kind))
_BY_CLASS: Mapping[tuple[str, str], Kind] = {
    ("PIL.Image", "Image"): "image",
    ("wave", "Wave_read"): "audio",
    ("builtins", "str"): "text",
    ("builtins", "bytes"): "file",
}
_FORMATS: Mapping[tuple[str, str], str] = {
    ("pandas", "DataFrame"): "table",
    ("pandas", "Series"): "series",
    ("datetime", "date"): "date",
    ("datetime", "datetime"): "date-time",
}
"""By package and class."""
_DATATYPES = {
    "bool": "BOOL",
    "str": "BYTES",
    "bytes": "BYTES",
    "float16": "FP16",
    "float32": "FP32",
    "float64": "FP64",
} | {f"{sign}int{bits}": f"{sign}int{bits}".upper() for sign in ("", "u") for bits in (8, 16, 32, 64)}
"""Datatypes by the names of numpy's."""


class Kinds(Struct):
    """What the inputs and outputs of a model are to a person."""

    inputs: Mapping[str, Kind]
    outputs: Mapping[str, Kind]
    optional: frozenset[str] = frozenset()
    """Inputs that a request may leave out."""
    is_stream: bool = False
    """Whether a request may get several answers, one after the other."""
    lists: frozenset[str] = frozenset()
    """Inputs for which a request may send a list, and then gets a list of answers (``list_length``)."""


class CodeSignature(Struct):
    """What the function ``answer`` takes and gives."""

    signature: Signature
    kinds: Kinds
    takes_models: bool
    """Whether it has a parameter ``models``."""
    is_typed_dict: bool
    """Whether it returns its outputs by name."""
    json_types: Mapping[str, type]
    """The Python type of each JSON input whose annotation says more than "anything"."""


def kinds_of(signature: Signature) -> Kinds:
    """Read the kinds from a model's metadata; ONNX models take and give tensors.

    A kind that this version does not know counts as a tensor.
    """
    notes = {} if signature.platform == PLATFORM else dict(signature.notes)

    def read(specs: tuple[TensorSpec, ...], key: str) -> dict[str, Kind]:
        found = _parsed(notes.get(key))
        named = found if isinstance(found, dict) else {}
        return {
            spec.name: kind if isinstance(kind := named.get(spec.name), str) and kind in _KINDS else "tensor"
            for spec in specs
        }

    optional = _parsed(notes.get("optional"))
    lists = _parsed(notes[LISTS]) if LISTS in notes else None
    return Kinds(
        read(signature.inputs, "inputs"),
        read(signature.outputs, "outputs"),
        frozenset(map(str, optional if isinstance(optional, list) else ())),
        notes.get("streams") == "true",
        frozenset(map(str, lists if isinstance(lists, list) else ())),
    )


def value_types_of(signature: Signature) -> dict[str, str]:
    """Return the types of the JSON inputs that take plain values; ``float?[]`` stands for ``list[float | None]``."""
    return _read_texts(signature, VALUE_TYPES)


def formats_of(signature: Signature) -> dict[str, str]:
    """Return the JSON inputs that stand for a ``table``, a ``date`` or a ``date-time``."""
    return _read_texts(signature, FORMATS)


def _read_texts(signature: Signature, note: str) -> dict[str, str]:
    found = _parsed(dict(signature.notes).get(note))
    return {name: str(written) for name, written in found.items()} if isinstance(found, dict) else {}


def with_lists(signature: Signature) -> Signature:
    """Return the signature by which requests are parsed: ``list_length`` checks the shapes of lists."""
    lists = kinds_of(signature).lists
    inputs = (replace(spec, is_any_shape=True) if spec.name in lists else spec for spec in signature.inputs)
    return replace(signature, inputs=tuple(inputs)) if lists else signature


def list_length(name: str, shape: tuple[int, ...]) -> int | None:
    """Return the length of an input that may be a list; None for a single value.

    A list has the shape [N], [N, 1] or [N, 1, 1]. Only the last is also a list for N = 1, because clients send single
    values in the other two.

    Raises:
        UsageError: another shape, or too long a list.
    """
    if not shape or shape[1:] not in ((), (1,), (1, 1)):
        raise UsageError(f"wrong shape of input {name!r}", why=f"expected [1] or [N], given {[*shape]!r:.200}")
    if shape[0] > LIST_LENGTH_MAX:
        raise UsageError(
            f"{name} is a list of {shape[0]}, and the limit is {LIST_LENGTH_MAX}", mend="send it in several requests"
        )
    return None if shape in ((1,), (1, 1)) else shape[0]


def at_index(index: int, error: UsageError) -> UsageError:
    """Return the error for a list, one of whose items has caused ``error``."""
    return UsageError(f"at index {index} of the list: {error.what}", why=error.why, mend=error.mend)


def _parsed(text: str | None) -> Any:
    try:
        return orjson.loads(text or "null")
    except orjson.JSONDecodeError:
        return None


def read_signature(answer: Callable[..., Any], name: str, version: str) -> CodeSignature:
    """Return the signature of ``answer`` for the model ``name``.

    Raises:
        UsageError: an annotation or a parameter that cannot be served; the text names it.
    """
    if inspect.iscoroutinefunction(answer) or inspect.isasyncgenfunction(answer):
        raise UsageError(
            f"{FUNCTION} is an async function",
            why="each process handles one request at a time",
            mend="define it with def; call several models concurrently from threads",
        )
    try:
        found = inspect.signature(answer, eval_str=True)
    except Exception as error:  # noqa: BLE001 - an annotation in quotes may be any expression
        raise UsageError(
            f"the annotations of {FUNCTION} cannot be read",
            why=f"{type(error).__name__}: {error}",
            mend="import the types that they name, also at run time",
        ) from None
    inputs, kinds, optional = [], {}, []
    for parameter in found.parameters.values():
        if parameter.name == MODELS:
            continue
        if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
            raise UsageError(
                f"{FUNCTION} has a parameter {parameter}",
                why="each input of a model has a name",
                mend="name the inputs, such as image: Image",
            )
        spec, kinds[parameter.name] = _field(parameter.name, parameter.annotation, f"parameter {parameter.name}")
        is_optional = parameter.default is not parameter.empty
        inputs.append(replace(spec, is_optional=is_optional))
        if is_optional:
            optional.append(parameter.name)
    returned, is_stream = _answers(answer, found.return_annotation)
    outputs = [_field(key, kind, f"output {key}") for key, kind in _outputs(returned).items()]
    all_kinds = Kinds(kinds, {spec.name: kind for spec, kind in outputs}, frozenset(optional), is_stream)
    notes = {"inputs": _json(all_kinds.inputs), "outputs": _json(all_kinds.outputs)}
    if is_stream:
        notes["streams"] = "true"
    if optional:
        notes["optional"] = _json(optional)
    notes |= _json_notes([found.parameters[name] for name in kinds if kinds[name] == "json"])
    signature = Signature(
        name, version, tuple(inputs), tuple(spec for spec, _ in outputs), notes=tuple(notes.items()), platform=PYTHON
    )
    if len(signature.metadata()) > METADATA_BYTES_MAX:
        raise UsageError(f"{FUNCTION} has too many inputs and outputs, or their names are too long")
    json_types = {
        name: kind
        for name, kind in ((name, _json_type(found.parameters[name].annotation)) for name in kinds)
        if kind is not None and kinds[name] == "json"
    }
    return CodeSignature(signature, all_kinds, MODELS in found.parameters, typing.is_typeddict(returned), json_types)


def _json(value: object) -> str:
    return orjson.dumps(value).decode()


def _answers(answer: Callable[..., Any], returned: Any) -> tuple[Any, bool]:
    """Return the annotation of one answer, and whether there are several."""
    is_generator = inspect.isgeneratorfunction(answer)
    origin, given = get_origin(returned) or returned, get_args(returned)
    if origin in (Iterator, Generator) or (is_generator and origin is Iterable):
        return (given[0] if given else inspect.Parameter.empty), True
    return returned, is_generator


def _outputs(returned: Any) -> Mapping[str, Any]:
    """Return the annotation of each output."""
    if not typing.is_typeddict(returned):
        return {OUTPUT: returned}
    try:
        return typing.get_type_hints(returned)
    except Exception as error:  # noqa: BLE001 - as above
        raise UsageError(
            f"the annotations of {returned.__name__} cannot be read", why=f"{type(error).__name__}: {error}"
        ) from None


def _field(name: str, annotation: Any, what: str) -> tuple[TensorSpec, Kind]:
    """Return the tensor and the kind of an input or output; ``what``: its name in errors."""
    annotation = _plain(annotation)
    kind = _kind(annotation)
    if kind != "tensor":
        return TensorSpec(name, DATATYPES["BYTES"], (1,)), kind
    dimensions, datatype = (*get_args(annotation), None, None)[:2]
    shape = _shape(dimensions)
    spec = TensorSpec(
        name, DATATYPES[_datatype(datatype, what)], (FREE,) if shape is None else shape, is_any_shape=shape is None
    )
    return spec, kind


def _plain(annotation: Any) -> Any:
    """Return the annotation without ``Annotated``, and ``X`` for ``X | None``."""
    alias = get_origin(annotation) or annotation
    if getattr(alias, "__name__", "") == "NDArray" and hasattr(alias, "__value__"):  # a ``type`` alias in newer numpy
        return alias.__value__[get_args(annotation) or Any]
    if get_origin(annotation) is typing.Annotated:
        return _plain(get_args(annotation)[0])
    if get_origin(annotation) in (typing.Union, types.UnionType):
        others = [arg for arg in get_args(annotation) if arg is not types.NoneType]
        return _plain(others[0]) if len(others) == 1 else annotation
    return annotation


def _kind(annotation: Any) -> Kind:
    plain = get_origin(annotation) or annotation
    if isinstance(plain, types.ModuleType):  # ``from PIL import Image`` is the module of that name
        return "image" if plain.__name__ == "PIL.Image" else "json"
    where = getattr(plain, "__module__", ""), getattr(plain, "__qualname__", "")
    return "tensor" if where == ("numpy", "ndarray") else _BY_CLASS.get(where, "json")


def _json_type(annotation: Any) -> type | None:
    """Return what JSON becomes in Python for this annotation; None: anything."""
    plain = _plain(annotation)
    plain = dict if typing.is_typeddict(plain) else get_origin(plain) or plain
    return next((kind for kind in (bool, int, float, list, dict) if kind is plain), None)


def _json_notes(parameters: Sequence[inspect.Parameter]) -> dict[str, str]:
    notes = {}
    for note, write in ((VALUE_TYPES, _value_type), (FORMATS, _format)):
        if found := {parameter.name: written for parameter in parameters if (written := write(parameter.annotation))}:
            notes[note] = _json(found)
    return notes


def _format(annotation: Any) -> str:
    plain = _plain(annotation)
    return _FORMATS.get((plain.__module__.partition(".")[0], plain.__name__), "") if inspect.isclass(plain) else ""


def _value_type(annotation: Any) -> str:
    """Return the annotation as ``value_types_of`` does; empty unless it is a plain value, or lists of them."""
    plain = _plain(annotation)
    if get_origin(plain) in (list, Sequence) and get_args(plain):
        return (item := _value_type(get_args(plain)[0])) and f"{item}[]"
    name = next((kind.__name__ for kind in (bool, int, float, str) if kind is plain), "")
    return name and name + "?" * (types.NoneType in get_args(annotation))


def _shape(dimensions: Any) -> tuple[int, ...] | None:
    """Return the shape that ``tuple[int, Literal[3]]`` means; None: any number of dimensions."""
    sizes = get_args(dimensions)
    if get_origin(dimensions) is not tuple or Ellipsis in sizes:
        return None
    return tuple(
        given[0] if (given := get_args(size)) and type(given[0]) is int and given[0] > 0 else FREE for size in sizes
    )


def _datatype(annotation: Any, what: str) -> str:
    """Return the datatype that ``np.dtype[np.uint8]`` means; FP32 if it names none."""
    scalar: Any = (*get_args(annotation), Any)[0]
    if scalar is Any or isinstance(scalar, typing.TypeVar):
        return "FP32"
    try:
        return _DATATYPES["str" if scalar.__name__ == "object_" else scalar().dtype.name]
    except (AttributeError, KeyError, TypeError):
        raise UsageError(
            f"{what} has the datatype {getattr(scalar, '__name__', scalar)}",
            why="the Open Inference Protocol has none like it",
            mend=f"use one of {', '.join(_DATATYPES)}",
        ) from None
