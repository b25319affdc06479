"""Lets a process fork after one of its other threads has converted a video frame.

PyAV keeps a converter for each thread. In the child, Python deletes the values of all threads but the one that forked,
and the converter then waits for its own threads, which the child does not have.
"""

import threading

import av.video.frame

_converters = []


class _KeptLocal(threading.local):
    def __setattr__(self, name, value):
        _converters.append(value)
        super().__setattr__(name, value)


def keep_converters() -> None:
    """Keep every later converter until the process ends."""
    av.video.frame._thread_local = _KeptLocal()
