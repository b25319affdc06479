"""Shortens the errors of ONNX Runtime and PyTorch so that their cause stays."""

import re
from typing import Final

from agent.foundation.memory_shortage import shortage_of

REASON_CHARS_MAX: Final = 600
"""Leaves room for other words in a message to the control process."""
_SOURCE: Final = re.compile(r"/onnxruntime_src/\S+:\d+ .*?[)\]] (?=[A-Z])")
"""A source location with its C++ signature, which may be longer than ``REASON_CHARS_MAX``."""


def describe_error(error: BaseException, *, is_on_gpu: bool = False) -> str:
    """Return an error's first line. A lack of memory is named first, so that no later cut hides it."""
    text = _SOURCE.sub("", str(error).strip())
    line = text.splitlines()[0] if text else type(error).__name__
    shortage = shortage_of(error, is_on_gpu=is_on_gpu)
    if shortage is not None and shortage not in line:
        line = f"{shortage}: {line}"
    return line[:REASON_CHARS_MAX]
