"""Fuzzes one target for some CPU seconds: ``python -m tests.fuzz.turn TARGET STATE TEMPORARY SECONDS``.

The process runs in the workers' sandbox, without a network, and can write only in these two folders.
"""

import hashlib
import math
import os
import signal
import sys
import time
from pathlib import Path
from random import Random

import atheris
import psutil

from agent.workers.sandbox.sandbox import confine
from tests.fuzz.harness import HANG_CPU_S, INPUT_BYTES_MAX, MEMORY_BYTES_MAX, ROOT, check, load


class Turn:
    def __init__(self, target, state, temporary, seconds):
        self.target, self.state, self.seconds = target, state, seconds
        self.folder = temporary / "files"
        self.folder.mkdir()
        self.current = os.open(temporary / "input", os.O_WRONLY | os.O_CREAT)
        self.ends_at = math.inf
        self.seeds = list(target.seeds())

    def check(self, data):
        # Python's signal handlers cannot interrupt native code; this timer's signal ends the process.
        signal.setitimer(signal.ITIMER_VIRTUAL, 3 * HANG_CPU_S)
        return check(self.target, data, self.folder)

    def retry_findings(self):
        """Move the findings that are fixed into the corpus. Each runs in a child, which it may crash."""
        for path in (self.state / "findings").glob("*.input"):
            if (child := os.fork()) == 0:
                os._exit(self.check(path.read_bytes()) is not None)
            if os.waitpid(child, 0)[1] == 0:
                (self.state / "corpus" / path.name).write_bytes(path.read_bytes())
                path.unlink()
                path.with_suffix(".txt").unlink(missing_ok=True)

    def test(self, data):
        if time.process_time() > self.ends_at:
            os._exit(0)  # libFuzzer's own limit is in wall time; it has written the corpus already
        os.pwrite(self.current, data, 0)  # for the parent, if this process dies
        os.ftruncate(self.current, len(data))
        if finding := self.check(data):
            path = self.state / "findings" / f"{finding.name}.input"
            if not path.exists() or len(data) < path.stat().st_size:
                path.write_bytes(data)
                path.with_suffix(".txt").write_text(finding.details, errors="backslashreplace")

    def mutate(self, data, size_max, seed):
        if self.ends_at == math.inf:  # imports and the stored corpus do not count
            self.ends_at = time.process_time() + self.seconds
            os.write(2, f"fuzzing from CPU second {sum(os.times()[:4]):.2f}\n".encode())
        random = Random(seed)
        if not random.randrange(3):  # most of the corpus is refused early
            data = random.choice(self.seeds)
        if random.randrange(3) and (new := self.target.mutate(data, random)) != data:
            return new[:size_max]
        return atheris.Mutate(data, min(size_max, len(data) + 256))


def main():
    name, state, temporary, seconds = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), float(sys.argv[4])
    with atheris.instrument_imports(include=["agent", "tarfile"], enable_loader_override=False):
        turn = Turn(load(name), state, temporary, seconds)
        for seed in turn.seeds:
            (state / "corpus" / hashlib.sha1(seed).hexdigest()).write_bytes(seed)
            turn.target.run(seed, turn.folder)  # some parsers are imported on first use
    memory_bytes = psutil.Process().memory_info().data + 2 * MEMORY_BYTES_MAX
    confine(read=(ROOT,), write=(state, temporary), memory_bytes=memory_bytes, may_fork=True)
    turn.retry_findings()
    flags = (f"-max_len={INPUT_BYTES_MAX}", "-timeout=86400", "-rss_limit_mb=0", f"-artifact_prefix={temporary}/")
    atheris.Setup([name, str(state / "corpus"), "-mutate_depth=3", *flags], turn.test, custom_mutator=turn.mutate)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
