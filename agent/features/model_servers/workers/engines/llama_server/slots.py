"""Keeps the prompt caches of tenants apart in a llama-server that this site runs.

The server knows no tenants, and reuses whatever a slot still holds. So each request names its slot (``id_slot``), and
forbids the reuse (``cache_prompt``) unless the slot's last prompt was the same tenant's. The choice never depends on
what another tenant has written, as a miss would otherwise tell as much as a hit. With each adapter, an application
is another tenant.

The server's *RAM cache* keeps the prompts that have left their slots, and gives them to anybody. So it is on, and
requests pass unchanged, only while there is a single tenant. Once a second one comes, nothing is reused until the
server has been started again without that cache, which happens as soon as no request runs.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

import orjson

PROMPT_BYTES_MAX: Final = 1 << 20
"""So much of each slot's prompt is kept, to find the slot of a conversation; more than 200,000 tokens."""
AUTOMATIC_SLOTS: Final = 4
"""What the server makes of ``--parallel -1``."""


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
        self._lock = threading.Lock()

    def choose_ram_cache(self, *, has_room: bool) -> bool:
        """Return whether the next server gets a RAM cache; call it while none runs."""
        with self._lock:
            self._has_ram_cache = has_room and self._allows_ram_cache and not self._is_shared
            for slot in self._slots:
                slot.owner = None
            return self._has_ram_cache

    def share(self) -> None:
        """Expect several tenants from now on."""
        self._is_shared = True

    @property
    def must_drop_ram_cache(self) -> bool:
        """Whether the server has to be started again, because a second tenant has come."""
        return self._has_ram_cache and self._is_shared

    def take(self, request: dict[str, Any], owner: bytes) -> Lease:
        """Among several tenants, choose a slot, and write that into the request, whatever its client has chosen."""
        with self._lock:
            self._first = self._first or owner
            self._is_shared |= owner != self._first
            if not self._is_shared:
                return self._lend_any(owner)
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

    def _lend_any(self, owner: bytes) -> Lease:
        self._unpinned += 1
        for slot in self._slots:
            slot.owner = None
        return Lease(None, owner, self._epoch)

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
    ram_mib = _find_option(options, "--cache-ram", "--cache_ram", "-cram")
    if ram_mib not in (None, "0"):
        return None
    return LlamaServerSlots(count_slots(requests, options), is_shared=is_shared, allows_ram_cache=ram_mib is None)


def count_slots(requests: int, options: Sequence[str]) -> int:
    """Return how many requests a server with the operator's options runs at once."""
    if (given := _find_option(options, "--parallel", "-np")) is None:
        return requests
    return int(given) if given.isdecimal() else AUTOMATIC_SLOTS


def _find_option(options: Sequence[str], *names: str) -> str | None:
    values = [value for option, value in pairwise(options) if option in names]
    return values[-1] if values else None


def _needs_several_slots(request: dict[str, Any]) -> bool:
    """Whether it asks for several answers, or has several prompts."""
    prompt = request.get("prompt")
    if isinstance(prompt, list) and len(prompt) > 1 and not all(isinstance(token, int) for token in prompt):
        return True
    return any(request.get(name) not in (None, 1) for name in ("n", "n_cmpl"))
