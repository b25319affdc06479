"""The time from typing ``atoll serve`` to the first answer of a small ONNX model.

Run: make bench-serve       (or: python benchmarks/bench_serve.py [--starts N])

Each start is a new process, with no site running. The time ends when curl has the answer to the request that the
command has printed. A first start begins in an empty home folder; a second start follows it there.
"""

import compileall
import sys
import time

import harness
from local_sites import DOUBLE, User, new_user
from report import publish, row

SECOND_START_S_MAX = 5.0


def measure_start(user: User, *, is_reused: bool) -> tuple[float, float]:
    """Return the seconds until the answer, and those that stopping takes."""
    began = time.monotonic()
    serving = user.serve(DOUBLE)
    assert serving.ask() == "[[2.0,4.0]]"
    answered = time.monotonic()
    assert serving.told["is_reused"] == is_reused
    assert serving.stop() == 0
    return answered - began, time.monotonic() - answered


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--starts", type=int, default=10)
    starts = parser.parse_args().starts
    compileall.compile_dir(harness.ROOT / "agent", quiet=1)  # as an installation does
    first_s, second_s, stop_s = [], [], []
    for _ in range(starts):
        with new_user(has_own_address=False) as user:
            first_s.append(measure_start(user, is_reused=False)[0])
            answered_s, stopped_s = measure_start(user, is_reused=True)
            second_s.append(answered_s)
            stop_s.append(stopped_s)
    rows = [
        row("first start, until the answer", first_s, "s"),
        row("second start, until the answer", second_s, "s", SECOND_START_S_MAX),
        row("stop", stop_s, "s"),
    ]
    publish("serve", {"": rows})
    return 0


if __name__ == "__main__":
    sys.exit(main())
