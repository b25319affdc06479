"""The operators of onnxruntime-extensions: decoding images and sound, and tokenizers.

They trust their input: bytes that are no JPEG image end the process, and a truncated one may keep it busy for ever. So
a model that has them runs in processes of its own, each with one request at a time
(``daemon.models.dedicated_workers``).
"""

import importlib.util
from pathlib import Path
from typing import Final

from agent.drivers.system.extras import site_advice
from agent.logic.serving.onnx.protobuf_wire_format import DecodeError, Kind, fields
from agent.workers.runtime.exceptions import LoadRefused

_DOMAINS: Final = (b"ai.onnx.contrib", b"com.microsoft.extensions")
_OPSET = 8
"""Field number of ``ModelProto``; 1 is the domain in its messages."""


class NeedsOwnProcess(LoadRefused):
    """The model may not run beside others."""


def uses_extensions(content: bytes) -> bool:
    """Whether a model imports these operators."""
    view = memoryview(content)
    try:
        return any(
            field == 1 and bytes(view[begin:end]) in _DOMAINS
            for number, kind, at, stop in fields(view, 0, len(view))
            if number == _OPSET and kind is Kind.BYTES
            for field, _, begin, end in fields(view, at, stop)
        )
    except DecodeError:
        return False


def extensions_library() -> str:
    """Return the path of the library.

    Raises:
        LoadRefused: it is not installed.
    """
    found = importlib.util.find_spec("onnxruntime_extensions")
    folders = () if found is None else found.submodule_search_locations or ()
    for folder in folders:
        for path in Path(folder).glob("_extensions_pydll*.so"):
            return str(path)
    raise LoadRefused(
        "the model uses operators of onnxruntime-extensions, which is not installed here",
        mend=site_advice("extensions"),
    )
