"""The rule for time limits between sites: the time that suffices in a LAN, plus the round trips that the work takes."""

from typing import Final

DISTANT_S: Final = 0.025
"""From this round trip on, two sites are not in one LAN. Wi-Fi takes a few milliseconds, and 4G 40 or more."""
ROUND_TRIP_S_MAX: Final = 5.0
"""A longer round trip counts as this much, so that no site can make others wait without end."""
DIRECT_ROUND_TRIPS: Final = 5
"""TCP, TLS and a request on a direct connection take three; two more allow for a lost packet."""
CALL_ROUND_TRIPS: Final = 14
"""A call on a new relayed connection takes ten; four more allow for lost packets and for TCP's slow start."""
TRANSFER_ROUND_TRIPS: Final = 2 * CALL_ROUND_TRIPS
"""A call that makes the other site fetch a file of some megabytes, on connections of its own."""


def link_limit_s(lan_limit_s: float, round_trip_s: float, round_trips: float = CALL_ROUND_TRIPS) -> float:
    """Return the time limit for work that crosses a link so many times. In a LAN it is ``lan_limit_s``."""
    if round_trip_s < DISTANT_S:
        return lan_limit_s
    return lan_limit_s + round_trips * min(round_trip_s, ROUND_TRIP_S_MAX)
