"""Confined, replaceable processes that load the large libraries.

Each kind of worker has a folder, above the folders that several kinds share.
"""

import os

# Set before any module here imports onnxruntime: since 1.29 its wheels otherwise look up a collector and write a device
# id.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
