"""Notices the devices of a source that have fallen silent."""

from collections.abc import Callable, Collection
from typing import Final

DEVICES_MAX: Final = 10_000
"""As many as have a window. Beyond that, the one that has been silent longest is forgotten."""
NAME_CHARS_MAX: Final = 256
"""A topic may have 65,535."""
RETIRED_AFTER_S: Final = 7 * 86_400.0
"""A device that has been reported for so long was probably removed."""


class Devices:
    """Watches the ``expected`` devices from the start. If there are none, it watches each device that has sent."""

    def __init__(self, silent_after_s: float, expected: Collection[str], now: float, key: str = "") -> None:
        """``key`` changes with the settings that name devices."""
        self.key = key
        self.unsaved: set[str] = set()
        """The devices that have appeared, or are back from a silence, since the list was last stored."""
        self.heard_at: dict[str, float] = {}
        """The longest silent comes first."""
        self.configure(silent_after_s, expected, now)

    def configure(self, silent_after_s: float, expected: Collection[str], now: float) -> None:
        """Apply changed settings. A silent device stays silent."""
        self._silent_after_s = silent_after_s
        self._is_fixed = bool(expected)
        if expected:
            self.heard_at = {device: self.heard_at.get(device, now) for device in expected}
            self.unsaved.intersection_update(expected)

    def heard(self, device: str, now: float) -> None:
        """Note a message."""
        device = device[:NAME_CHARS_MAX]
        before = self.heard_at.pop(device, None)
        if before is None and self._is_fixed:
            return
        self.heard_at[device] = now
        if before is None or now - before > self._silent_after_s:
            self.unsaved.add(device)
        if len(self.heard_at) > DEVICES_MAX:
            self._drop(next(iter(self.heard_at)))

    def expect(self, device: str, now: float) -> None:
        """Watch a device from now on, without taking this as a sign of life."""
        if device[:NAME_CHARS_MAX] not in self.heard_at:
            self.heard(device, now)

    def forget(self, names_person: Callable[[dict[str, str]], bool | None]) -> None:
        """Drop the devices that are named after a person."""
        for device in [*self.heard_at]:
            if names_person({"topic": device, "device": device}):
                self._drop(device)

    def alive(self, now: float) -> dict[str, bool]:
        """Return whether each device is alive."""
        ages = ((device, now - at - self._silent_after_s) for device, at in self.heard_at.items())
        return {device: late_s <= 0 for device, late_s in ages if self._is_fixed or late_s < RETIRED_AFTER_S}

    def _drop(self, device: str) -> None:
        del self.heard_at[device]
        self.unsaved.discard(device)
