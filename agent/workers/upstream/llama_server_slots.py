"""Keeps the prompt caches of tenants apart in a llama-server that this site runs.

The server knows no tenants, and reuses whatever a slot still holds. So each request names its slot (``id_slot``), and
forbids the reuse (``cache_prompt``) unless the slot's last prompt was the same tenant's. The choice never depends on
what another tenant has written, as a miss would otherwise tell as much as a hit.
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

    def __init__(self, count: int) -> None:
        self._slots = [_Slot(number) for number in range(count)]
        self._free = list(self._slots)
        """The one that was used last is at the end."""
        self._unpinned = 0
        """Running requests that may write into any slot."""
        self._epoch = 0
        """Grows when one of those ends."""
        self._lock = threading.Lock()

    def take(self, request: dict[str, Any], owner: bytes) -> Lease:
        """Choose a slot, and write that into the request, whatever its client has chosen."""
        request.pop("id_slot", None)
        prompt = orjson.dumps(request.get("messages") or request.get("prompt"))[:PROMPT_BYTES_MAX]
        with self._lock:
            if _needs_several_slots(request) or not self._free:
                request["cache_prompt"] = False
                self._unpinned += 1
                for slot in self._slots:
                    slot.owner = None
                return Lease(None, owner, self._epoch)
            slot = self._choose(owner, prompt)
            self._free.remove(slot)
            request["id_slot"] = slot.number
            if slot.owner != owner:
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
                return
            self._free.append(lease.slot)
            if has_run and not self._unpinned and lease.epoch == self._epoch:
                lease.slot.owner = lease.owner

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


def make_slots(requests: int, options: Sequence[str]) -> LlamaServerSlots | None:
    """Return the slots of a server with the operator's options; None if those ask for a cache that all share."""
    for option, value in pairwise(options):
        if option in ("--cache-ram", "-cram") and value != "0":
            return None
        if option in ("--parallel", "-np"):
            requests = int(value) if value.isdecimal() else AUTOMATIC_SLOTS
    return LlamaServerSlots(requests)


def _needs_several_slots(request: dict[str, Any]) -> bool:
    """Whether it asks for several answers, or has several prompts."""
    prompt = request.get("prompt")
    if isinstance(prompt, list) and len(prompt) > 1 and not all(isinstance(token, int) for token in prompt):
        return True
    return any(request.get(name) not in (None, 1) for name in ("n", "n_cmpl"))
