"""Routes of the calls between sites: HTTP/1.1 over mutual TLS 1.3 on the mesh port, MessagePack bodies.

``/mesh/1/call`` requires a member's certificate, which identifies the caller. The routes for joining and enrolling are
for machines without a certificate, the renewal route for those whose certificate may have expired.
"""

from agent.wire.limits import PROTOCOL_VERSION

CALL_PATH = f"/mesh/{PROTOCOL_VERSION}/call"
JOIN_PATH = "/join/1"
CHAIN_PATH = "/join/1/chain"
ENROL_PATH = "/enrol/1"
RENEWAL_PATH = "/renew/1"
REFUSAL_HEADER = "Atoll-Refusal"
"""Repeats why a request under ``/relay`` is refused, because a WebSocket client does not read the body."""
JOIN_BODY_BYTES_MAX = 16 << 10
IDLE_S = 75.0
"""Keep-alive time, and time limit for a request's headers."""
