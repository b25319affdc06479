"""What a simulated fleet is like, and what its work costs."""

from dataclasses import dataclass
from typing import Final, Literal

# CPU seconds of a control process besides its machine's decisions, as measured at real sites.
EVENT_S: Final = 0.0004
PACKET_S: Final = 0.0002
CALL_S: Final = 0.0006
HANDSHAKE_S: Final = 0.0052
SIGNATURE_S: Final = 0.00015
PASSPORT_S: Final = 0.0007
DECODED_BYTE_S: Final = 2e-8

# Bytes that one side sends, with the headers of IP, UDP or TCP, TLS and HTTP.
PACKET_BYTES: Final = 65
SEGMENT_BYTES: Final = 130
CALL_BYTES: Final = 276
HANDSHAKE_BYTES: Final = 2150
PROBE_BYTES: Final = 52
STREAM_FACTOR: Final = 1.07

IDLE_S: Final = 37.5
"""An idle connection is kept for so long (``drivers.mesh.client``)."""
PROBE_IDLE_S, PROBE_WAITING_S = 15.0, 3.0
"""TCP's keepalive on an idle connection, and while a call waits."""
CONNECT_TIMEOUT_S: Final = 8.0


@dataclass(slots=True)
class FleetScenario:
    """Settings of a fleet. Those of links and disks may be changed while it runs."""

    sites: int = 100
    seed: int = 1
    link: Literal["auto", "lan", "wan"] = "wan"
    regions: int = 8
    hidden_share: float = 0.3
    """Sites behind a router of their own, which translates addresses."""
    data_share: float = 0.8
    """Sites that hold the data set of the jobs."""
    rtt_s: tuple[float, float] = (0.02, 0.3)
    """Round trip between the nearest and between the farthest two sites."""
    router_rtt_s: float = 0.0
    """What the link of each hidden site adds to a round trip."""
    loss: float = 0.01
    uplink_bytes_per_s: float = 12.5e6
    commit_s: float = 0.02
    """Mean time of a write to the database."""
    cpu_factor: float = 1.0
    """A site shares its core with others, so that all its work takes so many times as long."""
