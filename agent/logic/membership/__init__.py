"""Membership and failure detection (SWIM with Lifeguard), without clock or sockets."""
