"""Runs the tests that start a site's processes, which often wait, and all others in the CPU time that is left.

    python tests/run_all.py

Linux may schedule by session, and then a nice value counts among the processes of its own session only. The tests that
compute therefore get a session of their own with the lowest priority (sched(7), "The autogroup feature").
"""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile

PYTEST = (sys.executable, "-m", "pytest", "-p", "tests.tidy.no_skips", "-p", "tests.forked_workers", "--durations=25")
COMPUTING = (
    "--give-way",
    "--forks",
    str((os.cpu_count() or 1) * 2),
    "tests/simulation",
    "tests/unit",
    "tests/properties",
    "tests/tidy",
)
"""Two at a time for each core, because some tests wait. The longest come first."""
WAITING = ("--forks", "4", "tests/process")
"""More clusters at once starve the trainers, which run with a low priority."""


def main() -> int:
    with tempfile.TemporaryFile() as output:
        computing = subprocess.Popen([*PYTEST, *COMPUTING], stdout=output, stderr=output, start_new_session=True)
        try:
            waiting = subprocess.run([*PYTEST, *WAITING], check=False).returncode
            computing.wait()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(computing.pid, signal.SIGTERM)  # after an interrupt
            computing.wait()
            output.seek(0)
            sys.stdout.buffer.write(output.read())
    return waiting or computing.returncode


if __name__ == "__main__":
    sys.exit(main())
