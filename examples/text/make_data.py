"""Writes texts.jsonl into the folder given: docstrings of functions from three installed libraries."""

import importlib
import inspect
import json
import sys
from pathlib import Path

LENGTH_MIN = 200
MODULES = {
    "numpy": ("numpy", "numpy.linalg", "numpy.random", "numpy.ma"),
    "sklearn": (
        "sklearn.metrics",
        "sklearn.datasets",
        "sklearn.preprocessing",
        "sklearn.linear_model",
        "sklearn.cluster",
    ),
    "torch": ("torch", "torch.nn", "torch.nn.functional", "torch.optim"),
}
with (Path(sys.argv[1]) / "texts.jsonl").open("w") as file:
    for library, modules in MODULES.items():
        texts = set()
        for module in map(importlib.import_module, modules):
            texts |= {inspect.getdoc(getattr(module, name, None)) or "" for name in dir(module)}
        for text in sorted(text for text in texts if len(text) > LENGTH_MIN):
            file.write(json.dumps({"text": text, "label": library}) + "\n")
