"""Decides what to tell the operator: one message when something is wrong, and one when it is over.

A cause is told once it has lasted for ``after_s``, and is over once it has been away as long. Each time that it comes
back within a day, it has to stay away twice as long, so that one that comes and goes causes few messages.

What all sites see, such as that one is gone, is told by one: the first, by its id, of those that send alerts. It tells
the next two what it has told, and asks them before it tells anything, so each of them can take its place.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Final, Self

from agent.foundation.backoff import Backoff
from agent.foundation.ids import SiteId
from agent.foundation.secret_redaction import redacted
from agent.logic.membership.member import Member
from agent.wire.messagepack_codec import AtMost
from agent.wire.origin import ORIGINS_MAX, Origin

ALERTS_MAX: Final = 1000
"""Causes that are remembered; more at once are told when others are over."""
SITES: Final = "sites"
"""Group of the sites that are gone."""
MESH: Final = "mesh"
"""Group of other causes that all sites see."""
ELSEWHERE: Final = "elsewhere"
"""Group of causes that another site tells. One that this site has told already lasts."""
SHARED: Final = frozenset({SITES, MESH})
SETTLE_S: Final = 300.0
"""After its start a site does not know yet what is still wrong, so nothing is over."""
DAY_S: Final = 86_400.0
AWAY_S_MAX: Final = 3600.0
TOGETHER_SHARE: Final = 1 / 3
"""Causes of one group share a message, also those that have lasted only this part of the time."""
CLOCKS_DIFFER_S: Final = 300.0
"""As far as the clocks of members may differ."""
NEXT_SITES: Final = 2

_KEY_CHARS, _TEXT_CHARS = 200, 1000
Key = Annotated[str, AtMost(_KEY_CHARS)]
Text = Annotated[str, AtMost(_TEXT_CHARS)]


@dataclass(frozen=True, slots=True)
class Cause:
    """Something that the operator should mend."""

    key: Key
    """The same for as long as it lasts."""
    text: Text
    fix: Text
    group: Key = ""
    """Causes of one group that begin or end together share a message; empty: it has its own."""
    origins: Annotated[tuple[Origin, ...], AtMost(ORIGINS_MAX)] = ()
    """The data that it tells of. Another site delivers it only if that site may get their figures."""

    @classmethod
    def of(cls, key: str, text: str, fix: str, group: str = "") -> Self:
        """Shorten texts that are too long, and hide secrets in them."""
        return cls(key[:_KEY_CHARS], redacted(text)[:_TEXT_CHARS], fix[:_TEXT_CHARS], group)


def gone(site: SiteId, name: str) -> Cause:
    """The cause that ``site`` is gone."""
    return Cause.of(
        site.hex(),
        f"site {name} does not respond",
        "is the machine on, and its network up? `systemctl status atoll` and `atoll doctor` there say more."
        " `atoll site revoke NAME` if it is gone permanently",
        SITES,
    )


@dataclass(frozen=True, slots=True)
class Alert:
    """What was told last about a cause."""

    cause: Cause
    is_open: bool
    """False: that it is over."""
    at_s: float
    """Unix time."""
    times: int = 1
    """How often it has begun, each time within a day of the last."""


class Alerts:
    """What was told, and what is to be told next."""

    def __init__(self, stored: Iterable[Alert], after_s: float, now: float) -> None:
        """``stored``: ``told`` of the last run."""
        self._last = {alert.cause.key: alert for alert in stored}
        self.after_s, self._settled_at = after_s, now + SETTLE_S
        self._changed: dict[str, tuple[Cause, float]] = {}
        """Causes that are not as told, and since when."""

    @property
    def told(self) -> tuple[Alert, ...]:
        """What to store."""
        return tuple(self._last.values())

    def observe(self, causes: Iterable[Cause], now: float) -> None:
        """Take all causes that there are now."""
        present = {cause.key: cause for cause in causes}
        changed = {key: cause for key, cause in present.items() if not self._is_open(key) and cause.group != ELSEWHERE}
        if now >= self._settled_at:
            changed |= {key: alert.cause for key, alert in self._last.items() if alert.is_open and key not in present}
        self._changed = {
            key: (cause, self._changed[key][1] if key in self._changed else now) for key, cause in changed.items()
        }

    def due(self, now: float, *, is_first: bool, deputy_of: SiteId | None = None) -> list[Cause]:
        """What to tell now; ``is_first``: this site tells what all see.

        ``deputy_of``: the first site, if this is the second. That one does not know that it was gone.
        """
        lasted = {
            key: (now - since_s) / max(self._wait_s(key), 1e-9)
            for key, (cause, since_s) in self._changed.items()
            if is_first or cause.group not in SHARED or (deputy_of is not None and key == deputy_of.hex())
        }
        found = [self._changed[key][0] for key, share in lasted.items() if share >= 1]
        groups = {(changed.group, self._is_open(changed.key)) for changed in found if changed.group}
        found += [
            cause
            for key, share in lasted.items()
            if TOGETHER_SHARE <= share < 1 and ((cause := self._changed[key][0]).group, self._is_open(key)) in groups
        ]
        room = ALERTS_MAX - sum(alert.is_open for alert in self._last.values())
        return [changed for changed in found if self._is_open(changed.key)] + [
            changed for changed in found if not self._is_open(changed.key)
        ][: max(0, room)]

    def tell(self, causes: Iterable[Cause], wall_s: float) -> list[Alert]:
        """Remember that these are told now, and return what to say of each."""
        changed = []
        for cause in causes:
            former = self._last.get(cause.key)
            if former is not None and former.is_open:
                alert = replace(former, is_open=False, at_s=wall_s)
            else:
                is_again = former is not None and wall_s - former.at_s < DAY_S
                times = former.times + 1 if former is not None and is_again else 1
                alert = Alert(cause, is_open=True, at_s=wall_s, times=times)
            self._last[cause.key] = alert
            self._changed.pop(cause.key, None)
            changed.append(alert)
        self._last = {key: last for key, last in self._last.items() if last.is_open or abs(wall_s - last.at_s) < DAY_S}
        return changed

    def _is_open(self, key: str) -> bool:
        return key in self._last and self._last[key].is_open

    def _wait_s(self, key: str) -> float:
        if not self._is_open(key):
            return self.after_s
        return Backoff(self.after_s, max(self.after_s, AWAY_S_MAX)).pause_s(self._last[key].times - 1)

    # --- with the other sites that send alerts ---------------------------------------------------
    def shared(self) -> dict[str, list[object]]:
        """What was told of causes that all see, for those that may have to go on with it."""
        return {
            alert.cause.key: [alert.is_open, alert.at_s] for alert in self._last.values() if alert.cause.group in SHARED
        }

    def learn(self, theirs: Mapping[str, object], known: Iterable[Cause], wall_s: float) -> None:
        """Take what another site has told since; ``known``: all that it may have begun to tell."""
        for cause in (*known, *(alert.cause for alert in self.told)):
            match theirs.get(cause.key):
                case [bool() as is_open, int() | float() as at_s] if at_s < wall_s + CLOCKS_DIFFER_S:
                    pass
                case _:
                    continue
            former = self._last.get(cause.key)
            if cause.group in SHARED and (former is None or former.at_s < at_s):
                times = 1 if former is None else former.times
                self._last[cause.key] = Alert(cause, is_open, float(at_s), times)
                self._changed.pop(cause.key, None)


def senders(members: Iterable[Member]) -> Sequence[SiteId]:
    """Other sites that send alerts now, in the order in which they tell that a site is gone."""
    return sorted(
        member.site for member in members if member.record.sends_alerts and member.state in ("alive", "suspect")
    )
