"""Runs a tier of tests: those that start sites, which often wait, and those that compute.

python -m tests.run_tier quick
python -m tests.run_tier system
python -m tests.run_tier all --area mesh
"""

import argparse
import contextlib
import os
import signal
import subprocess
import sys
import tempfile

import psutil

from tests.tiers import QUICK_PROCESS_FILES, TESTS

PYTEST = (sys.executable, "-m", "pytest", "-p", "tests.tidy.no_skips", "-p", "tests.forked_workers", "--durations=10")
COMPUTING = ("simulation", "unit", "properties", "tidy")
"""The longest come first."""
CLUSTER_BYTES = 3 << 30
"""The memory that we allow for a cluster and a computing test beside it."""
CLUSTERS = max(1, min(len(os.sched_getaffinity(0)), psutil.virtual_memory().total // CLUSTER_BYTES))
"""At once. With more than one busy cluster a core, sites get no CPU time for seconds and take each other for dead."""


def areas() -> dict[str, list[str]]:
    """Return the paths below ``tests`` of each area."""
    found = {name: [name] for name in COMPUTING}
    for file in sorted(TESTS.glob("process/**/test_*.py")):
        area = "general" if file.parent.name == "process" else file.parent.name
        found.setdefault(area, []).append(str(file.relative_to(TESTS)))
    return found


def command(tier: str, forks: int, paths: list[str]) -> list[str]:
    return [*PYTEST, f"--tier={tier}", f"--forks={forks}", *(f"tests/{path}" for path in paths)]


def run_side_by_side(with_sites: list[str], computing: list[str]) -> int:
    """Run both commands, and print one's output after the other's."""
    with tempfile.NamedTemporaryFile() as output:
        # Trainers have a low priority, and would starve beside ordinary processes. Where Linux schedules by session, a
        # session of their own gives the computing tests the share of one site (sched(7), "The autogroup feature").
        beside = subprocess.Popen(["nice", *computing], stdout=output, stderr=output, start_new_session=True)
        try:
            code = subprocess.run(with_sites, check=False).returncode
            with subprocess.Popen(["tail", "--lines=+1", "--follow", f"--pid={beside.pid}", output.name]):
                return beside.wait() or code
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(beside.pid, signal.SIGTERM)  # after an interrupt
            beside.wait()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("tier", choices=("quick", "system", "all"))
    parser.add_argument("--area", choices=sorted(areas()))
    asked = parser.parse_args()
    if asked.area:
        return subprocess.run(command(asked.tier, CLUSTERS, areas()[asked.area]), check=False).returncode
    with_sites = command(asked.tier, CLUSTERS, [*QUICK_PROCESS_FILES] if asked.tier == "quick" else ["process"])
    with_sites.append(f"--spare-forks={CLUSTERS}")  # many clusters only wait for their timers
    computing = command(asked.tier, CLUSTERS + 1, [*COMPUTING])  # one more, as some of these tests wait too
    if asked.tier == "quick":
        code = run_side_by_side(with_sites, computing)
    else:  # beside large clusters, a long simulation would starve
        code = subprocess.run(computing, check=False).returncode
        code = subprocess.run(with_sites, check=False).returncode or code
    sys.stdout.write("Tests have failed; see the two summaries above.\n" if code else "All tests have passed.\n")
    return code


if __name__ == "__main__":
    sys.exit(main())
