"""Notifies systemd of readiness, status and liveness (sd_notify(3)), without a library.

Each message is one datagram, which is dropped if it cannot be sent at once: a full or missing socket must never
block the site.
"""

import contextlib
import os
import socket
from array import array
from collections.abc import Mapping, Sequence

STATUS_CHARS_MAX = 200
"""One line of ``systemctl status``."""
USEC_PER_S = 1_000_000
FIRST_DESCRIPTOR = 3
REPORTS_PER_LIMIT = 4
"""Reports per watchdog time-out. The process therefore survives any stall of up to three quarters of the time-out."""


class Notifier:
    """Connection to the service manager; does nothing if there is none."""

    def __init__(self, environment: Mapping[str, str] | None = None) -> None:
        """Read address and watchdog interval from the environment (default: that of this process)."""
        given = os.environ if environment is None else environment
        self._address = _address(given.get("NOTIFY_SOCKET", ""))
        self._socket: socket.socket | None = None
        self._unsent: tuple[str, ...] = ()
        self._watchdog_factor = 1
        if self._address is not None:
            kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
            self._socket = socket.socket(socket.AF_UNIX, kind)
        self.watchdog_every_s = _watchdog_every_s(given) if self._socket else None
        """Interval for ``watchdog``, seconds; None without a watchdog."""

    @property
    def is_active(self) -> bool:
        """Whether a service manager listens."""
        return self._socket is not None

    def ready(self, status: str = "") -> bool:
        """Report that the site is ready; if nobody can take it now, ``watchdog`` repeats it."""
        fields = "READY=1", _status(status)
        self._unsent = () if self._send(*fields) else fields
        return not self._unsent

    def watchdog(self, slowdown: float = 1.0) -> bool:
        """Report that the control loop is alive.

        ``slowdown``: how many times longer than usual its work takes, because the processor is short. The watchdog's
        limit grows by that factor until the next report.
        """
        if self._unsent and self._send(*self._unsent):
            self._unsent = ()
        factor = round(slowdown)
        if factor != self._watchdog_factor and self.watchdog_every_s:
            limit_s = factor * REPORTS_PER_LIMIT * self.watchdog_every_s
            if self._send(f"WATCHDOG_USEC={round(limit_s * USEC_PER_S)}"):
                self._watchdog_factor = factor
        return self._send("WATCHDOG=1")

    def status(self, status: str) -> bool:
        """Set the line that ``systemctl status`` shows."""
        return self._send(_status(status))

    def stopping(self, status: str = "") -> bool:
        """Report that the site is stopping."""
        return self._send("STOPPING=1", _status(status))

    def extend_timeout(self, timeout_s: float) -> bool:
        """Ask for ``timeout_s`` more seconds to start or stop."""
        return self._send(f"EXTEND_TIMEOUT_USEC={int(timeout_s * USEC_PER_S)}")

    def keep(self, name: str, descriptor: int) -> None:
        """Have systemd keep an open file under ``name`` until the unit is stopped."""
        self._send("FDSTORE=1", f"FDNAME={name}", descriptors=(descriptor,))

    def close(self) -> None:
        """Close the socket; later sends do nothing."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _send(self, *fields: str, descriptors: Sequence[int] = ()) -> bool:
        """Send a datagram; False if that failed."""
        if self._socket is None or self._address is None:
            return False
        message = "\n".join(text for text in fields if text).encode()
        with contextlib.suppress(OSError):
            rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", descriptors))
            self._socket.sendmsg([message], [rights] if descriptors else [], 0, self._address)
            return True
        return False


def kept_descriptors(environment: Mapping[str, str]) -> list[tuple[str, int]]:
    """Return the files that systemd has kept for this process (sd_listen_fds_with_names(3)), each with its name."""
    if environment.get("LISTEN_PID") != str(os.getpid()):
        return []
    names = environment.get("LISTEN_FDNAMES", "").split(":")
    return [(name, FIRST_DESCRIPTOR + number) for number, name in enumerate(names) if name]


def _address(text: str) -> str | bytes | None:
    """Return the socket's path or abstract name (``@...``); None if missing or of another kind (vsock)."""
    if text.startswith("/"):
        return text
    return b"\0" + os.fsencode(text[1:]) if text.startswith("@") else None


def _watchdog_every_s(environment: Mapping[str, str]) -> float | None:
    limit, pid = environment.get("WATCHDOG_USEC", ""), environment.get("WATCHDOG_PID", "")
    if not (limit.isascii() and limit.isdigit()) or int(limit) == 0:
        return None
    if pid and pid != str(os.getpid()):  # meant for another process of the unit
        return None
    return int(limit) / USEC_PER_S / REPORTS_PER_LIMIT


def _status(text: str) -> str:
    """Format the status as one line, so that it cannot add further fields."""
    return f"STATUS={' '.join(text.split())[:STATUS_CHARS_MAX]}" if text else ""
