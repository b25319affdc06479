"""Shared memory for requests and answers between the gateway and one model worker.

It is a memfd with a header and ``slots`` slots of ``slot_bytes``. It is sealed against resizing, so neither
side can make the other access unmapped memory. Slots are sparse: memory is allocated as far as bodies have
reached, and released some time after large ones.

The header also holds the number of requests that the worker runs at once; the model that each slot is running,
with which the control process explains a crash; and cancelled requests, because a busy worker would not read a
message.
"""

import contextlib
import mmap
import os
import socket
import struct
from typing import Self

from agent.drivers.system.linux_calls import (
    F_ADD_SEALS,
    F_GET_SEALS,
    F_SEAL_GROW,
    F_SEAL_SEAL,
    F_SEAL_SHRINK,
    fcntl,
    memfd_create,
)
from agent.foundation.errors import Malformed
from agent.logic.serving.shared_memory_doorbell import RING_BYTES_MAX

SLOTS_MAX = 256
"""Limit of the configuration; their notes (twice 8 bytes each) fit into the header."""
SLOT_BYTES_MAX = 1 << 30
HEADER_BYTES = 8192
ALIGNMENT = 64
"""Alignment of tensors for vector instructions."""
TENSORS_BYTES_MAX = 64 << 20
"""Room for the tensors of a call by the code of a model: a picture of 640 x 200 becomes 21 MB for a text detector.

Memory that no tensor fills costs nothing.
"""
KEPT_BYTES = 2 << 20
"""Slots with larger bodies release their memory when they are idle."""

_MAGIC = b"atoll-sm"
_GEOMETRY = struct.Struct("<8sIQ")
_RUNNERS = struct.Struct("<I")
_RUNNERS_AT = 64
_NOTES_AT = 128
_KEY_BYTES = 8
_NO_KEY = bytes(_KEY_BYTES)
_NUMBER = struct.Struct("<Q")
_CANCELS_AT = _NOTES_AT + SLOTS_MAX * _KEY_BYTES
_SEALS = F_SEAL_SHRINK | F_SEAL_GROW | F_SEAL_SEAL


def slot_bytes(request_bytes_max: int) -> int:
    """Return the size of a slot for requests of clients, and for the calls that the code of a model makes."""
    return max(request_bytes_max, TENSORS_BYTES_MAX) + ALIGNMENT


class SharedSlots:
    """One process's mapping of the shared memory."""

    def __init__(self, descriptor: int) -> None:
        """Map the memory; takes over ``descriptor``.

        Raises:
            Malformed: wrong format, or not sealed.
        """
        self._descriptor = descriptor
        self.slots, self.slot_bytes = _check(descriptor)
        self._map = mmap.mmap(descriptor, HEADER_BYTES + self.slots * self.slot_bytes)
        self._view = memoryview(self._map)

    @classmethod
    def create(cls, slots: int, slot_bytes: int) -> Self:
        """Create the memory; ``slot_bytes`` is rounded up to whole pages."""
        slot_bytes = -(-slot_bytes // mmap.PAGESIZE) * mmap.PAGESIZE
        if not 0 < slots <= SLOTS_MAX or not 0 < slot_bytes <= SLOT_BYTES_MAX:
            raise ValueError(f"{slots} slots of {slot_bytes} bytes")
        descriptor = memfd_create("atoll-slots", may_seal=True)
        os.ftruncate(descriptor, HEADER_BYTES + slots * slot_bytes)
        os.pwrite(descriptor, _GEOMETRY.pack(_MAGIC, slots, slot_bytes), 0)
        fcntl(descriptor, F_ADD_SEALS, _SEALS)
        return cls(descriptor)

    def fileno(self) -> int:
        """Return the descriptor, for the other process."""
        return self._descriptor

    def slot(self, index: int) -> memoryview:
        """Return one slot as writable memory."""
        start = HEADER_BYTES + index * self.slot_bytes
        return self._view[start : start + self.slot_bytes]

    def release(self, index: int) -> None:
        """Return a slot's memory to the system; its content is lost."""
        start = HEADER_BYTES + index * self.slot_bytes
        with contextlib.suppress(OSError):  # not supported by all kernels
            self._map.madvise(mmap.MADV_REMOVE, start, self.slot_bytes)

    @property
    def runners(self) -> int:
        """Number of requests that the worker runs at once; 0 until it has attached."""
        count: int = _RUNNERS.unpack_from(self._map, _RUNNERS_AT)[0]
        return count

    @runners.setter
    def runners(self, count: int) -> None:
        _RUNNERS.pack_into(self._map, _RUNNERS_AT, count)

    def note_running(self, index: int, key: bytes | None) -> None:
        """Record the model that a slot is running (worker side); None at the end."""
        start = _NOTES_AT + index * _KEY_BYTES
        self._map[start : start + _KEY_BYTES] = _NO_KEY if key is None else key

    def is_running(self, index: int) -> bool:
        """Whether the slot is running, or was when the worker died."""
        start = _NOTES_AT + index * _KEY_BYTES
        return self._map[start : start + _KEY_BYTES] != _NO_KEY

    def running(self) -> list[bytes]:
        """Return the models that are running, or were when the worker died."""
        starts = range(_NOTES_AT, _NOTES_AT + self.slots * _KEY_BYTES, _KEY_BYTES)
        notes = [self._map[start : start + _KEY_BYTES] for start in starts]
        return [note for note in notes if note != _NO_KEY]

    def cancel(self, index: int, number: int) -> None:
        """Cancel the request in the slot (gateway side)."""
        _NUMBER.pack_into(self._map, _CANCELS_AT + index * _NUMBER.size, number)

    def is_cancelled(self, index: int, number: int) -> bool:
        """Whether the request was cancelled (worker side); numbers are never reused."""
        found: int = _NUMBER.unpack_from(self._map, _CANCELS_AT + index * _NUMBER.size)[0]
        return found == number

    def close(self) -> None:
        """Unmap the memory. Views of slots that are still in use keep it alive."""
        with contextlib.suppress(BufferError):
            self._view.release()
            self._map.close()
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1


def _check(descriptor: int) -> tuple[int, int]:
    try:
        is_sealed = fcntl(descriptor, F_GET_SEALS) & _SEALS == _SEALS
        magic, slots, slot_bytes = _GEOMETRY.unpack(os.pread(descriptor, _GEOMETRY.size, 0))
        size = os.fstat(descriptor).st_size
    except (OSError, struct.error) as error:
        raise Malformed("not a shared memory of slots", why=str(error)) from None
    fits = 0 < slots <= SLOTS_MAX and size == HEADER_BYTES + slots * slot_bytes
    if not is_sealed or magic != _MAGIC or not fits:
        raise Malformed("not a shared memory of slots", why="seals, mark or size are wrong")
    return slots, slot_bytes


def doorbell_pair() -> tuple[socket.socket, socket.socket]:
    """Create a socket pair for doorbell messages: small packets, complete and in order."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    for end in ends:
        # Room for more than twice as many messages as slots, so that sending never blocks. The
        # kernel counts 768 bytes each.
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * SLOTS_MAX * (768 + RING_BYTES_MAX))
    return ends
