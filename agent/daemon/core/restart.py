"""Starts the agent again in the place of this process.

The process id stays, so neither systemd nor a container's runtime sees the site end, and the installer counts no crash.
The sockets of applications stay open, and the new program finds them as if systemd had kept them
(``persistent_listeners``).
"""

import contextlib
import fcntl
import logging
import os
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NoReturn

import psutil

from agent.config.announced_addresses import plan_addresses
from agent.config.encryption import require_encryption
from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.daemon.core import listen_checks
from agent.drivers.hardware.detect import detect_hardware
from agent.drivers.network import privileged_ports
from agent.drivers.system import keystore
from agent.drivers.system.python_command import code_path, module_command
from agent.drivers.system.systemd import FIRST_DESCRIPTOR, kept_descriptors

KILLED_S_MAX = 2.0


def require_startable(running: SiteSettings, wanted: SiteSettings) -> None:
    """Check that the agent could start with ``wanted``, because nobody may be near the site to repair it. Blocks.

    Raises:
        ConfigError: keys, certificate, proxy password or hardware profile cannot be read, or a new port is in use.
    """
    listen = wanted.listen
    keystore.load(wanted.identity_dir)
    proxy_of(wanted.network)
    require_encryption(wanted)
    listen_checks.require_certificate(listen)
    if wanted.hardware != running.hardware or wanted.hardware.profiles_dir is not None:
        detect_hardware(wanted.hardware.profile, wanted.hardware.profiles_dir)
    own = running.listen
    ports = {own.http_port, own.grpc_port, own.metrics_port}
    ports |= {own.mesh_port, own.data_port} if running.network.inbound else set()
    hosts = plan_addresses(wanted).own().binds if wanted.network.inbound else ()
    listen_checks.require_free(listen, hosts, held=ports)


def start_again(config: Path | None, kept: Mapping[str, socket.socket]) -> NoReturn:
    """Replace this program by a new agent; call it in the main thread, when the site is closed.

    Raises:
        OSError: the program is gone.
    """
    _end_children()
    # Copied first, as a socket may have the number that another one is to get.
    above = FIRST_DESCRIPTOR + len(kept)
    copies = [fcntl.fcntl(sock, fcntl.F_DUPFD_CLOEXEC, above) for sock in kept.values()]
    for number, copy in enumerate(copies, FIRST_DESCRIPTOR):
        os.dup2(copy, number)
    passed = {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(kept)), "LISTEN_FDNAMES": ":".join(kept)}
    privileged_ports.pass_on()
    words = ("run", *(() if config is None else ("--config", str(config))))
    script = Path(sys.argv[0])  # through it, the process keeps its name
    is_script = script.name == "atoll" and script.is_file() and os.access(script, os.X_OK)
    command = (sys.argv[0], *words) if is_script else module_command("agent", *words)
    sys.stderr.flush()
    os.execve(command[0], command, {**os.environ, **code_path(), **passed})  # noqa: S606 - no shell is wanted


def start_after_failure(config: Path | None, error: Exception) -> None:
    """Start again after a failed start whose cause is gone. If systemd will restart the agent, just return."""
    logging.getLogger("atoll").error("the start failed, so changed settings are taken back: %s", error)
    if os.environ.get("NOTIFY_SOCKET"):
        return
    # The start may have failed before it took over the sockets, which would keep their ports in use.
    for _, descriptor in kept_descriptors(os.environ):
        with contextlib.suppress(OSError):
            os.set_inheritable(descriptor, False)
    start_again(config, {})


def _end_children() -> None:
    """Kill the child processes that did not end in time, as systemd does: they may hold ports and memory."""
    left = psutil.Process().children(recursive=True)
    for child in left:
        with contextlib.suppress(psutil.Error):
            child.kill()
    psutil.wait_procs(left, KILLED_S_MAX)
