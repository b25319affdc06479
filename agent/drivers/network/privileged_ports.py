"""Keeps the control process's right to listen at ports below 1024 from the programs that it starts.

The unit grants this capability for ``mesh_port``. A started program inherits only the ambient capabilities
(capabilities(7)), so the capability is removed from that set, and stays usable in this process.
"""

import ctypes

NEEDED = "a port below 1024 needs CAP_NET_BIND_SERVICE, which the unit of the current package grants"
UNPRIVILEGED_PORT_MIN = 1024
_PR_CAP_AMBIENT, _RAISE, _LOWER, _CAP_NET_BIND_SERVICE = 47, 2, 3, 10


def keep_from_children(*their_ports: int) -> None:
    """Pass the capability on only if the gateway needs it for one of ``their_ports`` (0: none).

    Call it before any thread starts: each has capabilities of its own.
    """
    if not any(0 < port < UNPRIVILEGED_PORT_MIN for port in their_ports):
        _change_ambient(_LOWER)


def pass_on() -> None:
    """Undo ``keep_from_children``, for the program that takes this one's place."""
    _change_ambient(_RAISE)


def _change_ambient(how: int) -> None:
    # It fails only if the capability was never granted, or the kernel has no ambient ones.
    arguments = (how, _CAP_NET_BIND_SERVICE, 0, 0)
    ctypes.CDLL(None).prctl(_PR_CAP_AMBIENT, *map(ctypes.c_ulong, arguments))
