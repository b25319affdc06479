"""Keeps a stream of changes right when a failed reading is answered after later ones.

Its answer may be a change, and a receiver takes the last event of a device for its state. So the device's newest answer
is then reported again.
"""

from agent.streams.answers import Result
from agent.streams.events import Event
from agent.streams.windows import DeviceTable

ANSWER_BYTES = 1024
"""What an answer counts towards the limit of the table."""


class LateAnswers:
    """The newest answers of one stream and source while failed readings wait."""

    def __init__(self) -> None:
        self._newest: DeviceTable[tuple[Event, Result]] = DeviceTable()
        self._overtaken: dict[str, None] = {}

    def note(self, device: str, about: Event, result: Result) -> None:
        """Take an answer, with what its events say about it."""
        newest = self._newest.get(device)
        if "retried" in about and newest and _order(newest[0]) > _order(about):
            self._overtaken[device] = None
        else:
            self._newest.put(device, (about, result), ANSWER_BYTES)
            self._overtaken.pop(device, None)

    def take_overtaken(self) -> list[tuple[str, Event, Result]]:
        """Return the newest answers that an older one has followed, each with its device."""
        devices, self._overtaken = self._overtaken, {}
        return [(device, *newest) for device in devices if (newest := self._newest.get(device))]


def _order(about: Event) -> tuple[float, bool]:
    """Of two readings with the same time, one that has not failed came later, because the other was waiting then."""
    return about["at"], "retried" not in about
