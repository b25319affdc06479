"""Messages to the operator, and those that still have to be delivered.

A message waits until its receivers have it, also across restarts. If the site ends between a delivery and the moment
when that is stored, the message is sent again with the same id.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Annotated, Final

from agent.features.alerts.logic.alerts import Alert, Cause
from agent.foundation.backoff import Backoff
from agent.wire.limits import ALERT_RECEIVERS_MAX
from agent.wire.messagepack_codec import AtMost

MESSAGES_MAX: Final = 200
"""Beyond them the oldest are dropped: nobody reads so many."""
KEPT_S: Final = 3 * 86_400.0
"""A receiver that is away for a long weekend gets everything afterwards."""
RETRY = Backoff(first_s=10.0, max_s=900.0)
CAUSES_SHOWN: Final = 50
CHANNELS_MAX: Final = ALERT_RECEIVERS_MAX + 2
"""With the webhook and e-mail."""


@dataclass(frozen=True, slots=True)
class Message:
    """One message."""

    id: Annotated[str, AtMost(32)]
    site: Annotated[str, AtMost(64)]
    """Name of the site that tells it."""
    is_over: bool
    at_s: float
    """Unix time."""
    causes: Annotated[tuple[Cause, ...], AtMost(CAUSES_SHOWN)]
    more: int
    """Further causes that are not listed."""
    to: Annotated[tuple[str, ...], AtMost(CHANNELS_MAX)]
    """Channels that it has not gone through yet."""

    @property
    def alerts(self) -> list[Alert]:
        """What it says of each cause that it lists."""
        return [Alert(cause, not self.is_over, self.at_s) for cause in self.causes]

    @property
    def subjects(self) -> set[tuple[str, str]]:
        """What it is about: each cause with the site that tells it."""
        return {(self.site, cause.key) for cause in self.causes}

    @property
    def title(self) -> str:
        """One line."""
        others = len(self.causes) - 1 + self.more
        first = self.causes[0].text + (f", and {others} more" if others else "")
        return f"{self.site}: {'over: ' if self.is_over else ''}{first}"

    @property
    def text(self) -> str:
        """All of it, as plain text."""
        when = f"{datetime.fromtimestamp(self.at_s, UTC):%Y-%m-%d %H:%M} UTC"
        lines = [cause.text for cause in self.causes]
        if self.more:
            lines.append(f"and {self.more} more")
        if self.is_over:
            return "\n".join([f"This is over, says the site {self.site} at {when}:", "", *lines])
        lines += ["", *(f"Try: {fix}" for fix in dict.fromkeys(cause.fix for cause in self.causes) if fix)]
        lines += ["", f"Reported by the site {self.site} at {when}. Another message follows when it is over."]
        return "\n".join(lines)


def compose(changed: Iterable[Alert], site: str, to: Sequence[str], per_cause: Sequence[str] = ()) -> list[Message]:
    """One message for each cause, or group of causes, that has begun or ended.

    ``per_cause``: those of ``to`` that follow each cause by itself; they also get the causes that a message only
    counts.
    """
    parts: dict[tuple[str, bool], list[Alert]] = {}
    for alert in changed:
        name = alert.cause.group or f"one {alert.cause.key}"
        parts.setdefault((name, alert.is_open), []).append(alert)
    found = []
    for (name, is_open), alerts in parts.items():
        at_s = alerts[0].at_s
        identifier = hashlib.sha256(f"{site} {name} {is_open} {at_s}".encode()).hexdigest()[:32]
        causes = tuple(told.cause for told in alerts)
        shown, more = causes[:CAUSES_SHOWN], max(0, len(causes) - CAUSES_SHOWN)
        found.append(Message(identifier, site, not is_open, at_s, shown, more, tuple(to)))
        for at in range(CAUSES_SHOWN, len(causes) if per_cause else 0, CAUSES_SHOWN):
            rest, part_id = causes[at : at + CAUSES_SHOWN], f"{identifier[:24]}{at:08x}"
            found.append(Message(part_id, site, not is_open, at_s, rest, 0, tuple(per_cause)))
    return found


def _without(message: Message, channel: str) -> Message:
    return replace(message, to=tuple(name for name in message.to if name != channel))


@dataclass(slots=True)
class _Channel:
    next_at: float = 0.0
    delay_s: float = RETRY.first_s
    problem: str = ""


class AlertOutbox:
    """Messages that are not delivered yet, for each channel."""

    def __init__(self, stored: Iterable[Message], channels: Iterable[str]) -> None:
        """``stored``: ``waiting`` of the last run; ``channels``: those that there are now."""
        self._channels: dict[str, _Channel] = {}
        self._tries: dict[tuple[str, str], int] = {}
        self._rejected: set[tuple[str, str]] = set()
        """Each message whose content a receiver has refused, with the channel."""
        self.waiting: tuple[Message, ...] = ()
        """What to store."""
        self._use(channels, stored, ())

    def set_channels(self, channels: Sequence[str]) -> None:
        """Try again at once, as the settings have changed.

        What waits for a channel that is gone goes to the new ones.
        """
        added = tuple(name for name in channels if name not in self._channels)
        self._use(channels, self.waiting, added)

    def _use(self, channels: Iterable[str], waiting: Iterable[Message], added: tuple[str, ...]) -> None:
        self._channels, self.waiting = {name: _Channel() for name in channels}, ()
        for message in waiting:
            kept = tuple(name for name in message.to if name in self._channels)
            self.add([message if kept == message.to else replace(message, to=kept + added)])

    def add(self, messages: Iterable[Message]) -> int:
        """Deliver these too; returns how many old ones had to be dropped for them."""
        every = [message for message in (*self.waiting, *messages) if message.to]
        self.waiting = tuple(every[-MESSAGES_MAX:])
        return len(every) - len(self.waiting)

    def next(self, channel: str, now: float, wall_s: float) -> Message | None:
        """What to send now: the oldest of the messages that were tried least, so that none keeps others back.

        Those about one cause keep their order: the operator believes the last one. Only a rejected one is overtaken.
        """
        self.waiting = tuple(queued for queued in self.waiting if wall_s - queued.at_s < KEPT_S)
        if now < self._channels[channel].next_at:
            return None
        mine, earlier = [], set[tuple[str, str]]()
        for message in self.waiting:
            if channel in message.to:
                about = message.subjects
                if earlier.isdisjoint(about):
                    mine.append(message)
                if (message.id, channel) not in self._rejected:
                    earlier |= about
        return min(mine, key=lambda queued: self._tries.get((queued.id, channel), 0), default=None)

    def delivered(self, message: Message, channel: str) -> None:
        """The receiver has it, and no longer gets what rejected messages before it say about its causes."""
        self._tries.pop((message.id, channel), None)
        self._channels[channel] = _Channel()
        place = next((place for place, other in enumerate(self.waiting) if other.id == message.id), 0)
        kept, told = [], message.subjects
        for earlier in self.waiting[:place]:
            if channel in earlier.to and earlier.subjects & told:
                rest = tuple(cause for cause in earlier.causes if (earlier.site, cause.key) not in told)
                kept += [_without(earlier, channel), replace(earlier, causes=rest, to=(channel,) if rest else ())]
            else:
                kept.append(earlier)
        kept += [_without(other, channel) if other.id == message.id else other for other in self.waiting[place:]]
        self.waiting = ()
        self.add(kept)

    def failed(
        self,
        message: Message,
        channel: str,
        problem: str,
        now: float,
        wait_s: float = 0.0,
        *,
        is_rejected: bool = False,
    ) -> None:
        """Try again later, after longer and longer pauses, and at least ``wait_s`` if the receiver asks for that."""
        known = {queued.id for queued in self.waiting}
        self._tries = {key: count for key, count in self._tries.items() if key[0] in known}
        self._tries[message.id, channel] = self._tries.get((message.id, channel), 0) + 1
        self._rejected.intersection_update(self._tries)
        if is_rejected:
            self._rejected.add((message.id, channel))
        state = self._channels[channel]
        state.problem, state.next_at = problem, now + max(state.delay_s, min(wait_s, RETRY.max_s))
        state.delay_s = RETRY.next_s(state.delay_s)

    def problems(self) -> dict[str, str]:
        """Why messages wait, by channel."""
        awaited = {name for message in self.waiting for name in message.to}
        return {
            name: channel.problem for name, channel in self._channels.items() if channel.problem and name in awaited
        }
