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
try:
    libraries = {library: [*map(importlib.import_module, names)] for library, names in MODULES.items()}
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=train,examples`, and use .venv/bin/python")
with (Path(sys.argv[1]) / "texts.jsonl").open("w") as file:
    for library, modules in libraries.items():
        texts = set()
        for module in modules:
            texts |= {inspect.getdoc(getattr(module, name, None)) or "" for name in dir(module)}
        for text in sorted(text for text in texts if len(text) > LENGTH_MIN):
            file.write(json.dumps({"text": text, "label": library}) + "\n")
