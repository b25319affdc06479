"""Set-up that the benchmarks share.

Importing this module puts the checkout's sources and the tests' helpers on the import path, so import it before them.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]

sys.path[:0] = [str(ROOT), str(ROOT / "tests/process")]
sys.path.append(str(ROOT / "packaging"))
os.environ["ORT_DISABLE_TELEMETRY"] = "1"


def argument_parser(docstring: str | None) -> argparse.ArgumentParser:
    """Return a parser whose help is the benchmark's docstring."""
    return argparse.ArgumentParser(description=docstring, formatter_class=argparse.RawDescriptionHelpFormatter)


def quantile(values: Sequence[float], share: float) -> float:
    """Return the value that ``share`` of the values are below, without interpolation."""
    return sorted(values)[int(len(values) * share)]
