"""One thread that reads the gateway's doorbells, and passes on all streams that have had their first token.

Each slot gets a thread with its first request. That thread does whatever may wait: it chooses a server, connects, and
passes on the first token. It then sleeps until the stream ends, so thousands of streams do not compete for the
interpreter.

A piece costs the site about as much with five tokens as with one. So the loop rests after each round, and then takes
all that has arrived for a stream as one piece. A stream whose server has closed the connection waits for no round.
"""

import select
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from queue import SimpleQueue
from typing import Final, NoReturn

from agent.foundation.errors import Busy
from agent.logic.serving.shared_memory_doorbell import MoreRing
from agent.workers.runtime.control_channel import start_thread
from agent.workers.runtime.request_state import GatewayConnection, Work, open_connection

PIECE_S: Final = 0.0025
"""Time from one round to the next, for each piece of the round. Eight streams of 50 tokens a second still get each
token by itself."""
DELAY_S_MAX: Final = 0.1
"""However many streams there are, each has its turn this often, if the CPU allows. Text still appears to flow."""
ROUND_PIECES_MAX: Final = 32
"""New requests and first tokens wait behind a round, here and in the gateway."""


def find_round_s(pieces: int, streams: int) -> float:
    """Return the time from the start of a round with so many pieces to the next round."""
    return pieces * min(PIECE_S, DELAY_S_MAX / max(streams, 1))


@dataclass(slots=True, eq=False)
class _Link(GatewayConnection):
    """A connection whose doorbell only the loop reads."""

    inboxes: dict[int, SimpleQueue[Work | None]] = field(default_factory=dict)
    """For the thread of each slot; None ends it."""
    on_taken: dict[int, Callable[[], None]] = field(default_factory=dict)
    """By the number of a request: called once, when the gateway has taken its piece or has closed."""
    resuming: threading.Lock = field(default_factory=threading.Lock)

    def wait_for_more(self, number: int) -> None:
        taken = threading.Event()
        with self.resuming:
            self.on_taken[number] = taken.set
            if not is_held_back(self.pending[number]):
                del self.on_taken[number]
                return
        taken.wait()

    def _resume(self, ring: MoreRing) -> None:
        with self.resuming:
            on_taken = self.on_taken.pop(ring.number, None)
            GatewayConnection._resume(self, ring)  # noqa: SLF001 - a dataclass with slots cannot use ``super()``
        if on_taken is not None:
            on_taken()


@dataclass(slots=True, eq=False)
class _Stream:
    work: Work
    pass_arrived: Callable[[], bool]
    ended: SimpleQueue[Exception | None] = field(default_factory=SimpleQueue)


def is_held_back(work: Work) -> bool:
    """Whether the next piece has to wait for the gateway, and so for the client."""
    return work.is_paused and not work.link.is_over


class StreamLoop:
    """The connections to the gateway, and the streams that flow."""

    def __init__(self, serve: Callable[[Iterable[Work]], None]) -> None:
        """``serve`` answers the requests of one slot, in that slot's thread."""
        self._serve = serve
        self._links: dict[int, _Link] = {}
        self._streams: dict[int, _Stream] = {}
        """Both by descriptor."""
        self._doorbells = select.epoll()
        self._sockets = select.epoll()
        self._ends = select.epoll()
        """Reports the sockets that their servers have closed."""
        self._watching = threading.Lock()
        """A stream may end while its slot's thread still registers it."""
        self._doorbells.register(self._ends, select.EPOLLIN)

    def attach(self, descriptors: Sequence[int]) -> None:
        """Serve the connection of an ``AttachGateway``."""
        doorbell, slots = open_connection(descriptors)
        slots.runners = slots.slots
        self._links[doorbell.fileno()] = _Link(doorbell, slots, listeners=1)
        self._doorbells.register(doorbell, select.EPOLLIN)

    def carry(self, work: Work, descriptor: int, pass_arrived: Callable[[], bool]) -> None:
        """Have the loop call ``pass_arrived`` when the socket has data, and wait until that returns False or raises.

        The function must never wait.
        """
        stream = _Stream(work, pass_arrived)
        self._streams[descriptor] = stream
        self._watch(descriptor)
        if (error := stream.ended.get()) is not None:
            raise error

    def _watch(self, descriptor: int) -> None:
        with self._watching:
            self._sockets.register(descriptor, select.EPOLLIN)
            self._ends.register(descriptor, select.EPOLLRDHUP)

    def _ignore(self, descriptor: int) -> None:
        with self._watching:
            self._sockets.unregister(descriptor)
            self._ends.unregister(descriptor)

    def run(self) -> NoReturn:
        """Serve until the process ends."""
        # The sockets wake the loop once, and then not until its rest is over.
        once = select.EPOLLIN | select.EPOLLONESHOT
        self._doorbells.register(self._sockets, once)
        while True:
            ready = [descriptor for descriptor, _ in self._doorbells.poll()]
            self._read_urgent(ready)
            if self._sockets.fileno() in ready:
                self._run_rounds()
                self._doorbells.modify(self._sockets, once)

    def _run_rounds(self) -> None:
        """Pass pieces on until no stream has one. The kernel reports the sockets in turn."""
        while ready := self._sockets.poll(0, ROUND_PIECES_MAX):
            next_at = time.monotonic() + find_round_s(len(ready), len(self._streams))
            for descriptor, _ in ready:
                self._pass_on(descriptor)
            self._rest(next_at)

    def _rest(self, until: float) -> None:
        """Read only the doorbells and the ends of streams, at least once."""
        while ready := self._doorbells.poll(max(0.0, until - time.monotonic())):
            self._read_urgent([descriptor for descriptor, _ in ready])
            if time.monotonic() >= until:
                return

    def _pass_on(self, descriptor: int) -> None:
        stream = self._streams[descriptor]
        work = stream.work
        if is_held_back(work):  # nothing is read, so TCP slows the server down
            self._ignore(descriptor)
            link = self._links[work.link.doorbell.fileno()]
            link.on_taken[work.ring.number] = lambda: self._watch(descriptor)
            return
        failure = None
        try:
            if stream.pass_arrived():
                return
        except Exception as error:  # noqa: BLE001 - raised by ``carry``
            failure = error
        self._ignore(descriptor)
        del self._streams[descriptor]
        stream.ended.put(failure)

    def _read_urgent(self, descriptors: list[int]) -> None:
        for descriptor in descriptors:
            if (link := self._links.get(descriptor)) is None:
                continue
            # The slots' threads are woken afterwards, or they would take the interpreter during each read.
            works = []
            while (work := link.receive(is_waiting=False)) is not None:
                works.append(work)
            for work in works:
                self._hand_over(link, work)
            if link.is_over:
                self._detach(descriptor)
        if self._ends.fileno() in descriptors:
            for descriptor, _ in self._ends.poll(0, ROUND_PIECES_MAX):
                self._pass_on(descriptor)

    def _hand_over(self, link: _Link, work: Work) -> None:
        slot = work.ring.slot
        if slot not in link.inboxes:
            inbox: SimpleQueue[Work | None] = SimpleQueue()
            try:
                start_thread("slot", self._serve_slot, link, inbox)
            except RuntimeError:
                work.fail(Busy("the site is busy", why="it may start no more threads", mend="raise its TasksMax"))
                return
            link.inboxes[slot] = inbox
            link.listeners += 1
        link.inboxes[slot].put(work)

    def _serve_slot(self, link: _Link, inbox: SimpleQueue[Work | None]) -> None:
        self._serve(iter(inbox.get, None))
        link.leave()

    def _detach(self, descriptor: int) -> None:
        self._doorbells.unregister(descriptor)
        link = self._links.pop(descriptor)
        for on_taken in tuple(link.on_taken.values()):
            on_taken()
        for inbox in link.inboxes.values():
            inbox.put(None)
        link.leave()
