"""Decides whether a run at a quiet site uses the idle cores, by measuring whether that is faster.

Several threads are not faster for small inputs, for models whose operators follow each other in small steps, and while
other programs use the cores or a CPU quota withholds them: the threads of a run wait for the slowest one after every
operator.
"""

from dataclasses import dataclass, field

SLOW_US = 5000
"""Shorter runs keep one thread: the gain would not be worth a second copy of the model in memory."""
GAIN_MIN = 0.9
"""Several threads must take at most this share of the CPU time that one takes."""
SMOOTHING = 0.25
PAUSE_RUNS, PAUSE_S_MAX = 50, 10.0
"""If several threads were not faster, they are tried again after a pause of this many times their last run, so that
trying costs little.
"""
FIRST_PAUSE_RUNS, RECOVERED_RUNS = 5, 20
"""The first pause is short, because most disturbances are. So is one after ``RECOVERED_RUNS`` runs without a pause."""
MEASURE_AGAIN_RUNS = 500
"""After this many runs on several threads, one run gets a single thread again, which is too seldom to affect the 99th
percentile. The earlier measurement may be from a cold run, or from another version.
"""
RUNNERS_EACH = 4
"""A site is quiet if it has at most one run for every this many runners. With more runs, few cores are left for each.
"""


def quiet_runs(runners: int) -> int:
    """Return the most runs at once with which a site counts as quiet.

    ``runners`` is the most that it may have at all.
    """
    return max(1, (runners + 1) // RUNNERS_EACH)


@dataclass(slots=True)
class _Times:
    """Microseconds for each byte of the inputs."""

    single: float
    parallel: float = 0.0
    """0: not measured since the last pause."""
    paused_until: float = 0.0
    runs: int = 0
    """The runs on several threads since the last run on a single thread."""
    probation_runs: int = 0
    """For so many more runs on several threads, a pause is a long one."""


@dataclass(slots=True)
class ParallelChoice:
    """The run times of one model, by the size of its inputs rounded to a power of two."""

    _times: dict[int, _Times] = field(default_factory=dict)

    def copy(self) -> "ParallelChoice":
        """Return the same times for another version of the model; this one may be running meanwhile."""
        return ParallelChoice({size: _Times(times.single) for size, times in self._times.copy().items()})

    def is_worthwhile(self, input_bytes: int, now: float) -> bool:
        """Whether to use several threads; never for the first input of a size, which has to be measured with one."""
        times = self._times.get(input_bytes.bit_length())
        return (
            times is not None
            and times.single * (input_bytes or 1) >= SLOW_US
            and now >= times.paused_until
            and times.runs < MEASURE_AGAIN_RUNS
        )

    def record_single(self, input_bytes: int, cpu_us: float) -> None:
        """Record a run on one thread by its CPU time, which is what it takes on an idle core."""
        each = cpu_us / (input_bytes or 1)
        times = self._times.get(input_bytes.bit_length())
        if times is None or times.runs >= MEASURE_AGAIN_RUNS:
            self._times[input_bytes.bit_length()] = _Times(each)
        else:
            times.single, times.runs = times.single + SMOOTHING * (each - times.single), 0

    def record_parallel(self, input_bytes: int, run_us: int, now: float) -> int:
        """Record a run that ``is_worthwhile`` has allowed; return about how long one thread would have taken."""
        times = self._times[input_bytes.bit_length()]
        # Start from an optimistic estimate, so that one slow run, which may have had to allocate memory, causes no
        # pause.
        known = times.parallel or times.single / 2
        times.parallel = known + SMOOTHING * (run_us / (input_bytes or 1) - known)
        times.runs += 1
        if times.parallel > GAIN_MIN * times.single:
            pause_s = min((PAUSE_RUNS if times.probation_runs else FIRST_PAUSE_RUNS) * run_us / 1e6, PAUSE_S_MAX)
            times.parallel, times.paused_until, times.probation_runs = 0.0, now + pause_s, RECOVERED_RUNS
        elif times.probation_runs:
            times.probation_runs -= 1
        return round(times.single * (input_bytes or 1))
