"""Connects worker processes with the gateway: shared memory and doorbells, handed to both sides.

Both are made anew whenever the worker or the gateway restarts, so that neither reads old requests.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

from agent.drivers.processes.child_process import ChildProcess
from agent.drivers.processes.shared_memory import SharedSlots, doorbell_pair
from agent.wire.gateway_control_messages import AttachWorker, DetachWorker, HoldChanged, WorkerHolds
from agent.wire.worker_messages import TO_WORKER, AttachGateway

DEDICATED_INDEX_MIN = 1000
"""Number of the first connection of a dedicated worker; there are never as many shared workers."""
CALLS_MAX = 8
"""Calls of other models that the code of one request may make at once."""
DEDICATED_SLOTS = (1, CALLS_MAX)

ToGateway = Callable[[object, Sequence[int]], bool]
"""Sends a message of ``TO_GATEWAY`` with descriptors; False if the gateway is not running."""


class GatewayLinks:
    """The connections of one worker. The gateway treats each connection as a separate worker.

    A shared worker has one connection with many slots. A dedicated worker has a connection for each request that it
    handles at once, except that the requests of an upstream model share theirs.
    """

    def __init__(
        self,
        to_gateway: ToGateway,
        slots: tuple[int, ...],
        slot_bytes: int,
        numbers: Iterator[int],
        residency: tuple[str, ...] = (),
        count: int = 1,
    ) -> None:
        """Connect nothing yet.

        Args:
            to_gateway: sends a message to the gateway.
            slots: of each connection for requests and, if the worker is dedicated, for its calls of other models.
            slot_bytes: size of each slot.
            numbers: the index of each new connection.
            residency: of the model version of a dedicated worker.
            count: requests that the connections must hold together.
        """
        self._to_gateway, self._slots, self._slot_bytes = to_gateway, slots, slot_bytes
        self._numbers, self._residency, self._count = numbers, residency, count
        self._memories: dict[int, tuple[SharedSlots, ...]] = {}
        """By index of the connection."""
        self._held: set[bytes] | None = None
        """The models that the gateway was told of; None: it was told nothing."""
        self._servers = ("", 0)
        self._requests_max: int | None = None

    @property
    def is_connected(self) -> bool:
        """Whether the worker was connected to a gateway."""
        return bool(self._memories)

    def __contains__(self, index: int) -> bool:
        """Whether a connection has this index."""
        return index in self._memories

    def renew(self, worker: ChildProcess) -> None:
        """Connect a new process, or a new gateway."""
        self._close()
        self.connect(self._count, worker)
        self._repeat_held()

    def connect(self, count: int, worker: ChildProcess) -> None:
        """Make connections until they hold at least ``count`` requests."""
        self._count = max(count, self._count)
        while len(self._memories) * self._slots[0] < self._count:
            self._attach(worker)

    def replace(self, index: int, worker: ChildProcess) -> None:
        """Give up a connection whose request is not answered, and make another one."""
        self._to_gateway(DetachWorker(index, is_blameless=True), ())
        for memory in self._memories.pop(index):
            memory.close()
        self._attach(worker)
        self._repeat_held()

    def _attach(self, worker: ChildProcess) -> None:
        """Give worker and gateway new shared memories, each with a new doorbell."""
        index = next(self._numbers)
        self._memories[index] = memories = tuple(SharedSlots.create(slots, self._slot_bytes) for slots in self._slots)
        with ExitStack() as opening:
            ours, theirs = list[int](), list[int]()
            for memory in memories:
                for end, given in zip(doorbell_pair(), (ours, theirs), strict=True):
                    given += [opening.enter_context(end).fileno(), memory.fileno()]
            first = memories[0]
            worker.post(TO_WORKER.pack(AttachGateway(first.slots, first.slot_bytes)), theirs)
            self._to_gateway(AttachWorker(index, len(memories) > 1, self._residency), ours)

    def hold(self, keys: tuple[bytes, ...], server_group: str = "", places: int = 0) -> None:
        """Let the gateway send requests for these models, and for no others; the rest as in ``WorkerHolds``."""
        self._held, self._servers = set(keys), (server_group, places)
        self._repeat_held()

    def change_hold(self, key: bytes, *, is_held: bool) -> None:
        """Add or remove one model, unless the worker has been stopped."""
        if self._held is not None and is_held != (key in self._held):
            self._held ^= {key}
            for index in self._memories:
                self._to_gateway(HoldChanged(index, key, is_held), ())

    def limit(self, requests: int) -> None:
        """Let the gateway send only so many requests at once, over all connections."""
        self._requests_max = requests
        self._repeat_held()

    def _repeat_held(self) -> None:
        if self._held is None:
            return
        each = self._slots[0]
        for before, index in enumerate(self._memories):
            slots = None if self._requests_max is None else min(max(self._requests_max - before * each, 0), each)
            self._to_gateway(WorkerHolds(index, tuple(sorted(self._held)), *self._servers, slots=slots), ())

    def running(self) -> frozenset[bytes]:
        """Return the models that the worker is running, or was when it ended."""
        return frozenset(key for slots in self._memories.values() for key in slots[0].running())

    def end(self, *, is_blameless: bool = True) -> None:
        """Tell the gateway that the worker has ended."""
        for index in self._memories:
            self._to_gateway(DetachWorker(index, is_blameless), ())
        self._close()
        self._held = None

    def _close(self) -> None:
        for memories in self._memories.values():
            for memory in memories:
                memory.close()
        self._memories.clear()
