"""Runs one input through a target, and says whether the outcome is a finding. It needs no atheris.

A target is a module in ``targets`` with:

- ``seeds()``, which yields inputs that the parser accepts;
- ``run(data, folder)``, which adds checksums and signatures to the input and parses it; it may write in ``folder``;
- ``REFUSALS``, the errors that the parser's callers handle;
- ``mutate(data, random)``, which changes an input and keeps its syntax.
"""

import importlib
import re
import resource
import signal
import traceback
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
NAMES = sorted(path.stem for path in (Path(__file__).parent / "targets").glob("*.py"))
INPUT_BYTES_MAX = 32 << 10
HANG_CPU_S = 3.0
"""Inputs of this size take milliseconds. CPU time, because the machine may be busy."""
MEMORY_BYTES_MAX = 512 << 20
"""What one input may add to the process."""


class Finding(NamedTuple):
    name: str
    """The error and the function that raised it, so that a bug is reported once."""
    details: str


class Hang(KeyboardInterrupt):
    """Passes through parsers that turn every other exception into a refusal."""


def load(name):
    return importlib.import_module(f"tests.fuzz.targets.{name}")


def check(target, data, folder, hang_cpu_s=HANG_CPU_S):
    """Return a ``Finding``, or None if the input was accepted or clearly refused."""
    peak = _peak_bytes()
    signal.signal(signal.SIGPROF, _raise_hang)
    try:
        signal.setitimer(signal.ITIMER_PROF, hang_cpu_s)
        try:
            target.run(data, folder)
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)
    except target.REFUSALS as error:
        if not str(error) or isinstance(error.__context__, MemoryError):
            return _finding(error.__context__ or error)
    except (Exception, Hang) as error:  # noqa: BLE001 - any other error is the finding
        return _finding(error)
    if (grown := _peak_bytes() - peak) > MEMORY_BYTES_MAX:
        return Finding("memory", f"the process grew by {grown >> 20} MiB")
    return None


def _raise_hang(*_):
    raise Hang


def _peak_bytes():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss << 10


def _finding(error):
    codes = [
        frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code.co_filename != __file__
    ]
    ours = [code for code in codes if code.co_filename.startswith(str(ROOT / "agent"))] or codes
    place = ours[0 if isinstance(error, Hang | RecursionError) else -1]  # these two strike anywhere
    name = f"{type(error).__name__}-{Path(place.co_filename).stem}-{place.co_name}"
    return Finding(re.sub(r"[<>]", "", name), "".join(traceback.format_exception(error, limit=-12)))
