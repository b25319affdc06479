"""Lets a process fork after one of its other threads has converted a video frame.

PyAV keeps a converter for each thread. In the child, Python deletes the values of all threads but the one that forked,
and the converter then waits for its own threads, which the child does not have.
"""

import os
import threading
import weakref

import av.video.frame


class _Holder:
    """Lives as long as its thread. A converter itself takes no weak reference."""

    def __init__(self, converter):
        self.converter = converter


_holders = weakref.WeakSet()
_kept_for_child = []


class _WatchedLocal(threading.local):
    def __setattr__(self, name, value):
        holder = _Holder(value)
        _holders.add(holder)
        super().__setattr__(f"holder_of_{name}", holder)
        super().__setattr__(name, value)


def keep_converters() -> None:
    """Keep the converters of living threads in every later child, until it ends."""
    av.video.frame._thread_local = _WatchedLocal()
    os.register_at_fork(before=_keep, after_in_parent=_kept_for_child.pop)


def _keep() -> None:
    _kept_for_child.append([*_holders])
