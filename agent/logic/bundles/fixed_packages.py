"""The packages of which the code of a job or model cannot bring another version."""

from typing import Final

FIXED: Final = {
    "arro3-core": "arro3",
    "arro3-io": "arro3",
    "atoll-agent": "agent",
    "ml-dtypes": "ml_dtypes",
    "mpmath": "mpmath",
    "msgpack": "msgpack",
    "numpy": "numpy",
    "onnx": "onnx",
    "onnx-ir": "onnx_ir",
    "onnxruntime": "onnxruntime",
    "onnxruntime-gpu": "onnxruntime",
    "onnxscript": "onnxscript",
    "orjson": "orjson",
    "pillow": "PIL",
    "protobuf": "google",
    "psutil": "psutil",
    "python-calamine": "python_calamine",
    "safetensors": "safetensors",
    "sympy": "sympy",
    "torch": "torch",
    "typing-extensions": "typing_extensions",
}
"""Each with its top-level module. The code's own process reads data, trains, exports or answers with them."""
