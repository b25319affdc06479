"""Converts between what a model's code takes and returns and the elements of BYTES tensors, by kind.

``agent.logic.serving.python_function_signature`` describes the kinds. In JSON bodies, which have no place for bytes,
files are base64 text. Pillow is imported when a value needs it.
"""

import base64
import io
import sys
import wave
from collections.abc import Callable, Mapping
from contextlib import suppress
from numbers import Real
from typing import Any, TypeAlias

import numpy as np

from agent.foundation.errors import UsageError
from agent.foundation.loaded_classes import is_a
from agent.logic.bundles.cell_values import EXACT_MAX
from agent.logic.serving.datatypes import Datatype
from agent.logic.serving.input_file_type_detection import IMAGE, recognize
from agent.logic.serving.json_with_nan import read_json
from agent.logic.serving.model_signature import FREE, TensorSpec
from agent.logic.serving.python_function_signature import Kind
from agent.workers.runtime.json_values import NotAsDeclared, write_json_value
from agent.workers.runtime.tensors import Array, numpy_type

Content: TypeAlias = bytes | memoryview

FILES: frozenset[Kind] = frozenset({"image", "audio", "file"})
"""Kinds whose element is not text."""
PNG_LEVEL = 1
"""Compression of returned images: the default, 6, takes four times as long for files that are a tenth smaller."""
_TYPES: Mapping[type, tuple[str, tuple[type, ...]]] = {
    bool: ("true or false", (bool,)),
    int: ("an integer", (int,)),
    float: ("a number", (int, float)),
    list: ("a list", (list,)),
    dict: ("an object", (dict,)),
}


def read_value(kind: Kind, content: Content | str, name: str, json_type: type | None = None) -> Any:
    """Return the value that the code gets for an element.

    Args:
        kind: of the input.
        content: the element's bytes, or its text in a JSON body.
        name: the input's, for errors.
        json_type: as in ``CodeSignature.json_types``.

    Raises:
        UsageError: the bytes are something else; the text says what was expected.
    """
    if isinstance(content, str):
        content = read_base64(content, name) if kind in FILES else content.encode()
    match kind:
        case "image":
            return _image(content, name)
        case "audio":
            return _opened(lambda: wave.open(io.BytesIO(content)), content, name, "a WAV file with PCM samples")
        case "text":
            return _text(content, name)
        case "json":
            return _json(content, name, json_type)
        case _:
            return bytes(content)


def read_base64(text: str, name: str) -> bytes:
    """Return the bytes of a file in a JSON body.

    Raises:
        UsageError: it is not base64.
    """
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        raise UsageError(
            f"input {name!r} takes a file, and its text is not base64",
            mend="send the file's bytes in binary, or as base64 in JSON",
        ) from None


def write_value(kind: Kind, value: Any) -> bytes | str:
    """Return the element for a value that the code returns.

    Raises:
        NotAsDeclared: its type does not fit the kind.
    """
    match kind:
        case "image":
            return _png(value)
        case "audio" if not isinstance(value, bytes):
            return _wav(value)
        case "audio" | "file":
            return bytes(_expected(value, (bytes, bytearray, memoryview), "bytes"))
        case "text":
            return str(_expected(value, (str,), "str"))
        case _:
            return write_json_value(value).decode()


def write_tensor(value: Any, spec: TensorSpec) -> Array:
    """Return a value as an array of the datatype; numbers keep their values, except that floats are rounded.

    Beyond the datatype's range that gives infinity, as in numpy. Code relies on it for masks such as -1e9 in FP16.

    Raises:
        NotAsDeclared: it is no such tensor.
    """
    try:
        given = value if type(value) is np.ndarray else _as_array(value, spec.datatype)
    except (TypeError, ValueError, RuntimeError):  # such as rows of several lengths
        raise NotAsDeclared(f"expected an array, given {type(value).__name__}") from None
    if spec.shape in ((1,), (FREE,)) and not given.shape:
        given = given.reshape(1)
    fits = len(given.shape) == len(spec.shape) and all(
        want in (FREE, size) for want, size in zip(spec.shape, given.shape, strict=True)
    )
    if not fits and not spec.is_any_shape:
        raise NotAsDeclared(f"expected shape {list(spec.shape)}, given {list(given.shape)} in a {type(value).__name__}")
    with suppress(ArithmeticError, ValueError):
        return _cast(given, spec.datatype)
    others = [type(item).__name__ for item in given.flat if not isinstance(item, Real)] if given.dtype == object else []
    raise NotAsDeclared(
        f"expected {spec.datatype.name}, given {others[0] if others else given.dtype} that does not fit"
    )


def _as_array(value: Any, datatype: Datatype) -> Array:
    """Return an array with all that the value holds, which ``np.asarray`` alone does not ensure."""
    if is_a(value, "torch", "Tensor"):
        is_unknown_to_numpy = value.dtype == sys.modules["torch"].bfloat16
        value = (value.float() if is_unknown_to_numpy else value).numpy(force=True)
    elif hasattr(type(value), "toarray"):  # a sparse matrix
        value = value.toarray()
    elif is_a(value, "numpy.ma", "MaskedArray") and value.mask.any():
        value = value.astype(float).filled(np.nan) if datatype.kind == "float" else value.tolist()
    array = np.asarray(value)
    if datatype.kind == "bytes" and array.dtype.kind in "SU":  # these types drop zero bytes at the end
        objects = np.asarray(value, object)
        return objects if all(isinstance(item, str | bytes) for item in objects.flat) else array
    if datatype.kind == "integer" and array.dtype.kind == "f" and float(np.abs(array).max(initial=0)) >= EXACT_MAX:
        # Long integers beside other types have been rounded.
        return np.asarray(value.astype(object) if is_a(value, "pandas", "DataFrame") else value, object)
    return array


def _cast(given: Array, datatype: Datatype) -> Array:
    """Raise ``ArithmeticError`` or ``ValueError`` if a value does not fit."""
    wanted = numpy_type(datatype)
    if datatype.kind == "bytes" or (given.dtype == wanted and datatype.name != "BF16"):
        return given.astype(wanted, copy=False)
    are_numbers = (
        all(isinstance(item, Real) for item in given.flat) if given.dtype == object else given.dtype.kind in "biuf"
    )
    if not are_numbers:
        raise ValueError("no numbers")
    with np.errstate(over="ignore", invalid="ignore" if datatype.kind == "float" else "raise"):
        array = _bfloat16(given) if datatype.name == "BF16" else given.astype(wanted)
    if datatype.kind != "float" and not np.array_equal(array, given):
        raise ValueError("a number has changed")
    return array


def _bfloat16(numbers: Array) -> Array:
    """Return numbers as the bits of BF16: the upper half of FP32, rounded to the nearest, and to even in the middle."""
    floats = numbers.astype("<f4")
    floats[np.isnan(floats)] = np.nan  # rounding would turn a NaN with other bits into a number
    bits = floats.view("<u4")
    found: Array = (bits + 0x7FFF + (bits >> 16 & 1) >> 16).astype("<u2")
    return found


def numbers_of_bfloat16(bits: Array) -> Array:
    """Return the numbers that a BF16 tensor holds, for which numpy has no type."""
    found: Array = (bits.astype("<u4") << 16).view("<f4")
    return found


def in_json(kind: Kind, element: bytes | str) -> str:
    """Return an element as it stands in a JSON body."""
    if isinstance(element, str):
        return element
    return base64.b64encode(element).decode() if kind in FILES else element.decode()


def _refused(name: str, expected: str, content: Content, why: object) -> UsageError:
    start = bytes(content[:16])
    return UsageError(
        f"input {name!r} is not {expected}", why=f"given {len(content)} bytes that begin with {start!r}: {why}"
    )


def _opened(read: Callable[[], Any], content: Content, name: str, expected: str) -> Any:
    try:
        return read()
    except (MemoryError, UsageError):
        raise
    except Exception as error:  # noqa: BLE001 - decoders raise many kinds for damaged files
        raise _refused(name, expected, content, type(error).__name__) from None


def check_image(content: Content | str, name: str) -> None:
    """Raise the ``UsageError`` of ``read_value`` for an image, without keeping its pixels."""
    from agent.workers.image_decoding import check_pixels  # noqa: PLC0415 - not every site has Pillow

    file = read_base64(content, name) if isinstance(content, str) else bytes(content)
    _read_image(lambda: check_pixels(file), file, name)


def read_image_with(decode: Callable[[Any], Any], content: Content | str, name: str) -> Any:
    """As ``read_value`` for an image, whose pixels ``decode`` reads from the opened file."""
    file = read_base64(content, name) if isinstance(content, str) else content
    return _read_image(lambda: decode(_image_header(file, name)), file, name)


def _image_header(content: Content, name: str) -> Any:
    from agent.workers.image_decoding import opened  # noqa: PLC0415 - not every site has Pillow

    return _read_image(lambda: opened(bytes(content)), content, name)


def _image(content: Content, name: str) -> Any:
    from agent.workers.image_decoding import decoded  # noqa: PLC0415 - as above

    return read_image_with(decoded, content, name)


def _read_image(read: Callable[[], Any], content: Content, name: str) -> Any:
    kind = recognize(bytes(content[:16]))
    expected = f"a complete, undamaged {kind}" if kind.endswith(IMAGE) else "an image such as JPEG or PNG"
    return _opened(read, content, name, expected)


def _text(content: Content, name: str) -> str:
    try:
        return str(content, "utf-8")
    except UnicodeDecodeError as error:
        raise _refused(name, "text in UTF-8", content, error.reason) from None


def _json(content: Content, name: str, json_type: type | None) -> Any:
    try:
        value = read_json(content)
    except ValueError as error:
        raise _refused(name, "JSON", content, error) from None
    if json_type is not None and value is not None:
        expected, types = _TYPES[json_type]
        is_bool = isinstance(value, bool) and json_type is not bool  # a kind of int to Python
        if is_bool or not isinstance(value, types):
            raise UsageError(f"input {name!r} is not {expected}", why=f"given {value!r:.40}")
    return value


def _expected(value: Any, types: tuple[type, ...], name: str) -> Any:
    if not isinstance(value, types):
        raise NotAsDeclared(f"expected {name}, given {type(value).__name__}")
    return value


def _png(image: Any) -> bytes:
    from PIL.Image import Image  # noqa: PLC0415 - as above

    _expected(image, (Image,), "PIL.Image.Image")
    if image.mode == "I":  # PNG has at most 16 bits
        image = image.convert("I;16")
    elif image.mode not in ("1", "L", "LA", "I;16", "I;16B", "P", "RGB", "RGBA"):
        image = image.convert("RGB")
    out = io.BytesIO()
    image.save(out, "PNG", compress_level=PNG_LEVEL)
    return out.getvalue()


def _wav(sound: Any) -> bytes:
    _expected(sound, (wave.Wave_read,), "wave.Wave_read")
    out = io.BytesIO()
    with wave.open(out, "wb") as written:
        written.setparams(sound.getparams())
        sound.rewind()
        written.writeframes(sound.readframes(sound.getnframes()))
    return out.getvalue()
