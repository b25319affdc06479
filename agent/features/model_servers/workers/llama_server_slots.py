"""Keeps the prompt caches of tenants apart in a llama-server that this site runs.

The server knows no tenants, and reuses whatever a slot still holds. So each request names its slot (``id_slot``), and
forbids the reuse (``cache_prompt``) unless the slot's last prompt was the same tenant's. The choice never depends on
what another tenant has written, as a miss would otherwise tell as much as a hit.

The server's *RAM cache* keeps the prompts that have left their slots, and gives them to anybody. So it is on, and
requests pass unchanged, only while there is a single tenant. Once a second one comes, nothing is reused until the
server has been started again without that cache, which happens as soon as no request runs.
"""

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import orjson

from agent.workers.runtime.exceptions import Terminated

PROMPT_BYTES_MAX: Final = 1 << 20
"""So much of each slot's prompt is kept, to find the slot of a conversation; more than 200,000 tokens."""
AUTOMATIC_SLOTS: Final = 4
"""What the server makes of ``--parallel -1``."""
UNREUSED_MAX: Final = 100
DRAIN_S: Final = 5.0
"""A busy server may never be idle for its restart. So after each ``UNREUSED_MAX`` requests, new ones are held back for
at most this long."""
LOOK_S: Final = 0.05
"""A request that is held back notices its deadline this late."""


@dataclass(slots=True, eq=False)
class _Slot:
    number: int
    owner: bytes | None = None
    """The salt of the tenant whose prompt it holds; None if that is not certain."""
    prompt: bytes = b""


@dataclass(frozen=True, slots=True)
class Lease:
    """A request's use of the server's slots."""

    slot: _Slot | None
    """None if the server chooses."""
    owner: bytes
    epoch: int


class LlamaServerSlots:
    """The slots of one server; any thread may call it."""

    def __init__(self, count: int, *, is_shared: bool = True, allows_ram_cache: bool = True) -> None:
        """``is_shared``: several tenants are expected. ``allows_ram_cache``: the operator has not switched it off."""
        self._slots = [_Slot(number) for number in range(count)]
        self._free = list(self._slots)
        """The one that was used last is at the end."""
        self._unpinned = 0
        """Running requests that may write into any slot."""
        self._epoch = 0
        """Grows when one of those ends."""
        self._is_shared = is_shared
        self._first: bytes | None = None
        """The first tenant."""
        self._allows_ram_cache = allows_ram_cache
        self._has_ram_cache = False
        self._unreused = 0
        self._drain_until = 0.0
        self.awaits_restart = False
        """No request runs, and none begins before ``end_restart``."""
        self.on_restart: Callable[[], None] = lambda: None
        """Called when ``awaits_restart`` becomes true."""
        self._lock = threading.Condition()

    def choose_ram_cache(self, *, has_room: bool) -> bool:
        """Return whether the next server gets a RAM cache; call it while none runs."""
        with self._lock:
            self._has_ram_cache = has_room and self._allows_ram_cache and not self._is_shared
            return self._has_ram_cache

    def end_restart(self) -> None:
        """Let the requests go on that wait for a new server."""
        with self._lock:
            self.awaits_restart = False
            self._drain_until = 0.0
            self._restart_if_due()
            self._lock.notify_all()

    def take(self, request: dict[str, Any], owner: bytes, is_over: Callable[[], bool] = lambda: False) -> Lease:
        """Among several tenants, choose a slot, and write that into the request, whatever its client has chosen.

        Raises:
            Terminated: ``is_over`` became true while it waited for a new server.
        """
        with self._lock:
            self._first = self._first or owner
            self._is_shared |= owner != self._first
            if not self._is_shared:
                return self._lend_any(owner)
            self._wait_for_restart(is_over)
            request.pop("id_slot", None)
            if _needs_several_slots(request) or not self._free:
                request["cache_prompt"] = False
                return self._lend_any(owner)
            prompt = orjson.dumps(request.get("messages") or request.get("prompt"))[:PROMPT_BYTES_MAX]
            slot = self._choose(owner, prompt)
            self._free.remove(slot)
            request["id_slot"] = slot.number
            if slot.owner != owner or self._has_ram_cache:
                request["cache_prompt"] = False
                slot.owner = None
            slot.prompt = prompt
            return Lease(slot, owner, self._epoch)

    def give_back(self, lease: Lease, *, has_run: bool) -> None:
        """End a lease. Without ``has_run``, the slot may still hold its earlier prompt."""
        with self._lock:
            if lease.slot is None:
                self._unpinned -= 1
                self._epoch += 1
            else:
                self._free.append(lease.slot)
                if has_run and not self._unpinned and lease.epoch == self._epoch:
                    lease.slot.owner = lease.owner
            self._restart_if_due()

    def _lend_any(self, owner: bytes) -> Lease:
        self._unpinned += 1
        for slot in self._slots:
            slot.owner = None
        return Lease(None, owner, self._epoch)

    def _restart_if_due(self) -> None:
        if self._has_ram_cache and self._is_shared and not self._unpinned and len(self._free) == len(self._slots):
            self.awaits_restart = True
            self.on_restart()

    def _wait_for_restart(self, is_over: Callable[[], bool]) -> None:
        if self._has_ram_cache:
            self._unreused += 1
            if self._unreused % UNREUSED_MAX == 0:
                self._drain_until = time.monotonic() + DRAIN_S
        while self.awaits_restart or time.monotonic() < self._drain_until:
            if is_over():
                raise Terminated("the request is over")
            self._lock.wait(LOOK_S)

    def _choose(self, owner: bytes, prompt: bytes) -> _Slot:
        """Return the slot that the prompt continues, else an unused one, else one of the tenant that has the most."""
        own = [slot for slot in self._free if slot.owner == owner]
        # The last two bytes close the JSON, where the next turn goes on.
        if continued := [slot for slot in own if prompt.startswith(slot.prompt[:-2])]:
            return max(continued, key=lambda slot: len(slot.prompt))
        similar = [slot for slot in own if prompt.startswith(slot.prompt[: len(slot.prompt) * 3 // 4])]
        unused = [slot for slot in self._free if slot.owner is None]
        if preferred := similar or unused:
            return preferred[0]
        owners = [owner, *(slot.owner for slot in self._slots)]
        return max(self._free, key=lambda slot: owners.count(slot.owner))


def make_slots(requests: int, options: Sequence[str], *, is_shared: bool = True) -> LlamaServerSlots | None:
    """Return the slots of a server with the operator's options; None if those ask for a cache that all share."""
    ram_mib = None
    for option, value in pairwise(options):
        if option in ("--cache-ram", "--cache_ram", "-cram"):
            ram_mib = value
        if option in ("--parallel", "-np"):
            requests = int(value) if value.isdecimal() else AUTOMATIC_SLOTS
    if ram_mib not in (None, "0"):
        return None
    return LlamaServerSlots(requests, is_shared=is_shared, allows_ram_cache=ram_mib is None)


def _needs_several_slots(request: dict[str, Any]) -> bool:
    """Whether it asks for several answers, or has several prompts."""
    prompt = request.get("prompt")
    if isinstance(prompt, list) and len(prompt) > 1 and not all(isinstance(token, int) for token in prompt):
        return True
    return any(request.get(name) not in (None, 1) for name in ("n", "n_cmpl"))
