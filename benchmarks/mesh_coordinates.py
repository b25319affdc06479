"""Accuracy of the round trips that network coordinates estimate, at five real sites across a simulated Europe.

Run: python benchmarks/mesh_coordinates.py      (``bench_mesh`` calls ``measure``)
Needs root and /dev/net/tun. Each site is a daemon in a network namespace of its own. ``tests/process/wan_switch.py``
delays every frame by the distance between the two cities, with 1 ms of jitter each way and 1 % loss. Estimates are
compared with these configured delays.
"""

import time

import harness  # noqa: F401 - sets the import path
from report import NotMeasured, Row, row, show
from wan_cluster import error_median, five_sites
from wan_switch import why_not

AFTER_S = (60.0, 120.0)
GOAL_PERCENT = 15.0


def measure(runs: int = 1) -> list[Row]:
    """Median relative error of the estimates over all ordered pairs, some time after the last join."""
    if reason := why_not():
        raise NotMeasured(f"the simulated WAN: {reason}")
    found = [_run(number) for number in range(runs)]
    what = "median relative error of all pairs"
    rows = [
        row(
            f"estimated round trips, {after_s:.0f} s after the last join: {what}",
            [run[index][0] for run in found],
            "%",
            GOAL_PERCENT,
        )
        for index, after_s in enumerate(AFTER_S)
    ]
    return [*rows, row(f"measured round trips: {what}", [run[-1][1] for run in found], "%")]


def _run(number: int) -> list[tuple[float, float]]:
    """(estimates, measured round trips): median errors in percent at each of ``AFTER_S``."""
    with five_sites(number + 1) as (_, daemons):
        began, result = time.monotonic(), []
        for after_s in AFTER_S:
            time.sleep(max(0.0, began + after_s - time.monotonic()))
            estimated, measured = (round(100 * error_median(daemons, key), 1) for key in ("estimated_rtt_ms", "rtt_ms"))
            result.append((estimated, measured))
        print(f"five-site WAN, run {number + 1}: {result}", flush=True)
    return result


if __name__ == "__main__":
    show(measure(runs=3))
