"""Compares a converted model with its original, where transformers and PyTorch are installed.

``agent.features.language.workers.comparison.conversion_check`` does the work.
"""

import json
import tempfile
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

from agent.cli.shared.output import clean
from agent.cli.shared.reporting import show_activity
from agent.drivers.processes.converter_process import run_converter
from agent.drivers.system.extras import install_advice
from agent.foundation.errors import UsageError

CHECKER = "agent.features.language.workers.comparison.conversion_check"
PACKAGES = ("transformers", "torch")
TIMEOUT_S = 1800.0
"""A small model takes half a minute; a chat template may loop for ever."""


def not_compared(why: str) -> str:
    """Return the line that says that nothing vouches for the conversion."""
    return f"the model is not compared with its original: {clean(why)}"


def compare(source: Path, graph: Path, notes: Mapping[str, str], *, mend: str, **more: object) -> str:
    """Return a line that says how well the converted model agrees with the original, or why that is not known.

    Args:
        source: the folder of the original.
        graph: the converted model, without notes.
        notes: its tokenizer and settings.
        mend: what to do if the conversion is wrong.
        more: fields of ``agent.features.language.workers.comparison.conversion_findings.ComparisonRequest``.

    Raises:
        UsageError: the converted model answers differently.
    """
    if missing := [name for name in PACKAGES if find_spec(name) is None]:
        return not_compared(f"{missing[0]} is missing; {install_advice('language')}")
    show_activity("atoll: comparing the model with its original")
    order = {"source": str(source.resolve()), "graph": str(graph.absolute()), "notes": notes, **more}
    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        done = run_converter(CHECKER, folder=folder, limit_s=TIMEOUT_S, stdin=json.dumps(order).encode())
    if done.failure:
        return not_compared(done.reason)
    verdict, text = json.loads(done.output)
    if verdict == "wrong":
        raise UsageError(f"the conversion of {source} is wrong", why=clean(text), mend=mend)
    return clean(text) if verdict == "right" else not_compared(text)
