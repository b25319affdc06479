"""Makes forks of a large process cheap.

A fork copies an entry for each page of the process, and its end frees them again: 40 ms with PyTorch loaded, and the
tests fork thousands of times. With pages of 2 MiB it takes less than half of that (madvise(2), ``MADV_COLLAPSE``, since
Linux 6.1).
"""

import ctypes
from pathlib import Path

MADV_COLLAPSE = 25
HUGE_BYTES = 2 << 20


def use_huge_pages() -> None:
    """Move this process's heap into huge pages; where the kernel refuses, it stays as it is."""
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int)
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, rights, _, _, _, *name = line.split()
        if rights == "rw-p" and name in ([], ["[heap]"]):
            start, end = (int(address, 16) for address in addresses.split("-"))
            # One at a time: the kernel gives up a range at the first part that it cannot move.
            for page in range(start + -start % HUGE_BYTES, end - HUGE_BYTES + 1, HUGE_BYTES):
                madvise(page, HUGE_BYTES, MADV_COLLAPSE)
