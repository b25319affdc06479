"""Fuzzes the parsers in turns, one process at a time, until each has had its CPU time.

Corpora, findings and the time spent stay in the state folder, so a further run continues. The exit code is 1 while a
finding is not fixed.
"""

import argparse
import json
import math
import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from tests.fuzz.harness import NAMES, ROOT

GROWING_SHARE = 3
"""A target whose last turn has reached new code gets this many times the turns of another."""


@dataclass
class Progress:
    cpu_s: float = 0.0
    edges: int = 0
    new_edges: int = 0
    """Edges of the code that the last turn has reached first."""
    turns: int = 0
    """Turns are shared out, and not time, or a target that crashes at once would get all turns."""


def progress_of(state):
    path = state / "progress.json"
    return Progress(**json.loads(path.read_text())) if path.exists() else Progress()


def findings_of(state):
    return sorted(state.glob("findings/*.input"))


def next_target(states, budget_s):
    """Return the state folder of the target whose turn it is; None if all have had their time."""
    left = {state: found for state in states if (found := progress_of(state)).cpu_s < budget_s}
    return min(
        left, key=lambda state: left[state].turns / (GROWING_SHARE if left[state].new_edges else 1), default=None
    )


def take_turn(state, seconds):
    for name in ("corpus", "findings"):
        (state / name).mkdir(parents=True, exist_ok=True)
    before_s = sum(os.times()[2:4])
    with tempfile.TemporaryDirectory(prefix="atoll-fuzz-") as temporary, (state / "log").open("wb") as output:
        command = [sys.executable, "-m", "tests.fuzz.turn", state.name, state, temporary, str(seconds)]
        env = os.environ | {
            "TMPDIR": temporary,
            "RUST_BACKTRACE": "0",
            "OMP_NUM_THREADS": "1",
            "OPENBLAS_NUM_THREADS": "1",
        }
        code = subprocess.run(command, cwd=ROOT, env=env, stdout=output, stderr=output, check=False).returncode
        log = (state / "log").read_text(errors="replace")
        if not (began := re.search(r"fuzzing from CPU second (\S+)", log)):
            sys.exit(f"the target {state.name} does not start; {state / 'log'} ends with:\n{log[-2000:]}")
        if code:
            (state / f"findings/exit{code}.input").write_bytes(Path(temporary, "input").read_bytes())
            (state / f"findings/exit{code}.txt").write_text(log[-4000:])
    edges = [int(number) for number in re.findall(r" cov: (\d+)", log[log.index("INITED") :])]
    spent_s = sum(os.times()[2:4]) - before_s - float(began[1])
    former = progress_of(state)
    progress = Progress(former.cpu_s + spent_s, max(edges), max(edges) - edges[0], former.turns + 1)
    (state / "progress.json").write_text(json.dumps(asdict(progress)))


def show(state):
    found = progress_of(state)
    figures = f"{found.cpu_s / 60:5.1f} CPU minutes {found.edges:5} edges ({found.new_edges} new)"
    print(f"{state.name:18} {figures}", *findings_of(state), sep="\n    ", flush=True)


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    parser.add_argument("targets", nargs="*", default=NAMES, help=f"default: all of {', '.join(NAMES)}")
    parser.add_argument("--minutes", type=float, default=20, help="CPU minutes for each target, with earlier runs (20)")
    parser.add_argument("--turn", type=float, default=60, metavar="SECONDS", help="CPU time of one turn (60)")
    parser.add_argument("--stop-after", type=float, default=math.inf, metavar="MINUTES", help="begin no later turn")
    parser.add_argument("--state", type=Path, default=ROOT / ".cache/fuzz", help="the state folder (.cache/fuzz)")
    args = parser.parse_args()
    if unknown := set(args.targets) - set(NAMES):
        parser.error(f"there is no target {min(unknown)}; choose from {', '.join(NAMES)}")
    states, budget_s = [args.state.resolve() / target for target in args.targets], args.minutes * 60
    ends_at = time.monotonic() + args.stop_after * 60
    for state in states:
        if findings_of(state) and progress_of(state).cpu_s >= budget_s:
            take_turn(state, 0)  # only tries its findings again
    while time.monotonic() < ends_at and (state := next_target(states, budget_s)):
        take_turn(state, min(args.turn, budget_s - progress_of(state).cpu_s + 1))
        show(state)
    print("\nAll runs together:")
    for state in states:
        show(state)
    return int(any(map(findings_of, states)))


if __name__ == "__main__":
    sys.exit(main())
