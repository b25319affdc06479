"""Fuzzes one target for some CPU seconds: ``python -m tests.fuzz.turn TARGET STATE TEMPORARY SECONDS``.

Inputs run in a child in the workers' sandbox, without a network, which can write only in these two folders.
"""

import hashlib
import os
import signal
import sys
import time
from functools import partial
from multiprocessing.sharedctypes import RawValue
from pathlib import Path
from random import Random

import atheris
import psutil

from agent.workers.sandbox.library_aborts import report_aborts_with
from agent.workers.sandbox.sandbox import confine
from tests.fuzz.harness import HANG_CPU_S, INPUT_BYTES_MAX, MEMORY_BYTES_MAX, ROOT, check, load
from tests.fuzz.mutations import with_line_of

REFUSED = 100
"""The exit code of a child that has refused an input after a library's abort, as a worker does."""


class Turn:
    def __init__(self, target, state, temporary, seconds):
        self.target, self.state, self.temporary, self.seconds = target, state, temporary, seconds
        self.folder = temporary / "files"
        self.folder.mkdir()
        self.current = os.open(temporary / "input", os.O_WRONLY | os.O_CREAT)
        self.forked_at = 0.0
        self.began_at = RawValue("d", -1)
        """The CPU second of the first mutation, shared with all children."""
        self.seeds = list(target.seeds())

    def corpus_file(self, data):
        return self.state / "corpus" / hashlib.sha1(data).hexdigest()

    def check(self, data):
        # Python's signal handlers cannot interrupt native code; this timer's signal ends the process.
        signal.setitimer(signal.ITIMER_VIRTUAL, 3 * HANG_CPU_S)
        return check(self.target, data, self.folder)

    def in_child(self, function):
        """Return the exit code of a confined child that exits with the result of ``function``."""
        self.forked_at = sum(os.times()[:4])
        if (child := os.fork()) == 0:
            memory_bytes = psutil.Process().memory_info().data + MEMORY_BYTES_MAX
            confine(read=(ROOT,), write=(self.state, self.temporary), memory_bytes=memory_bytes)
            report_aborts_with(lambda _: os._exit(REFUSED))
            os._exit(bool(function()))
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    def cpu_s(self):
        """Return the CPU time of this child, its parent and all earlier children."""
        return self.forked_at + time.process_time()

    def retry_findings(self):
        """Move the findings that are fixed into the corpus. Each runs in a child, which it may crash."""
        for path in (self.state / "findings").glob("*.input"):
            if (code := self.in_child(partial(self.check, path.read_bytes()))) == 0:
                self.corpus_file(path.read_bytes()).write_bytes(path.read_bytes())
            if code in (0, REFUSED):
                path.unlink()
                path.with_suffix(".txt").unlink(missing_ok=True)

    def fuzz(self):
        # libFuzzer's time-out is in wall time, and the process may get no CPU for hours.
        limits = (f"-max_len={INPUT_BYTES_MAX}", "-timeout=86400", "-rss_limit_mb=0", "-mutate_depth=3")
        arguments = [self.state.name, str(self.state / "corpus"), f"-artifact_prefix={self.temporary}/", *limits]
        atheris.Setup(arguments, self.test, custom_mutator=self.mutate)
        atheris.Fuzz()

    def test(self, data):
        if 0 <= self.began_at.value < self.cpu_s() - self.seconds:
            os._exit(0)  # libFuzzer's own limit is in wall time; it has written the corpus already
        os.pwrite(self.current, data, 0)  # for the parent, if this process dies
        os.ftruncate(self.current, len(data))
        if finding := self.check(data):
            path = self.state / "findings" / f"{finding.name}.input"
            if not path.exists() or len(data) < path.stat().st_size:
                path.write_bytes(data)
                path.with_suffix(".txt").write_text(finding.details, errors="backslashreplace")

    def mutate(self, data, size_max, seed):
        if self.began_at.value < 0:  # imports and the first pass over the stored corpus do not count
            self.began_at.value = self.cpu_s()
            os.write(2, f"fuzzing from CPU second {self.began_at.value:.2f}\n".encode())
        random = Random(seed)
        if not random.randrange(3):  # most of the corpus is refused early
            data = random.choice(self.seeds)
        if not random.randrange(8):
            return with_line_of(random.choice(self.seeds), data, random)[:size_max]
        if random.randrange(3) and (new := self.target.mutate(data, random)) != data:
            return new[:size_max]
        return atheris.Mutate(data, min(size_max, len(data) + 256))


def main():
    name, state, temporary, seconds = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]), float(sys.argv[4])
    with atheris.instrument_imports(include=["agent", "tarfile"], enable_loader_override=False):
        turn = Turn(load(name), state, temporary, seconds)
        for seed in turn.seeds:
            turn.corpus_file(seed).write_bytes(seed)
            turn.target.run(seed, turn.folder)  # some parsers are imported on first use
    turn.retry_findings()
    while (code := turn.in_child(turn.fuzz)) == REFUSED:
        # An input that just fitted into memory once would otherwise end each child before its first mutation.
        turn.corpus_file((temporary / "input").read_bytes()).unlink(missing_ok=True)
    sys.exit(abs(code))


if __name__ == "__main__":
    main()
