"""How long the work of a round takes at a simulated site.

The defaults stand for a host with four cores of an AMD EPYC, of which the threaded work gets the speed of three, with
a disk that writes 2 GB/s, and with memory enough for the round's files. They add the disk's time to the user CPU time
of the real code, which ``benchmarks/busy_speeds.py`` measures. Copies to and from a GPU are assumed, at 12 GB/s.
"""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class MachineSpeeds:
    """Seconds for a billion parameters."""

    load_s: float = 3.0
    """The trainer takes a round's parameters and adds its early steps: CPU 1.7, four copies 1.3. It does not train."""
    write_s: float = 4.0
    """It writes its update and copies its model: CPU 1.1, two copies 0.7, disk 2.0. It does not train either."""
    gate_s: float = 6.0
    """The update is copied, quantized and stored: threads 1.0, hashes 0.4, disk 4.3."""
    mean_s: float = 0.8
    """One update is added to a mean, by threads."""
    result_s: float = 2.0
    """A mean is quantized and stored: threads 1.1, hashes 0.4, disk 0.3."""
    apply_s: float = 10.0
    """The outer optimizer makes the parameters and its state: threads 1.0, hashes 5.0, disk 4.0."""
