"""A machine that is no site: its commands, and its folder of logins."""

import json
import os
import socket
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

from daemon_cluster import ATOLL, CLI_S_MAX, ROOT, Daemon
from exit_codes import has_succeeded

LOGIN_PORT = 8004
DOUBLE = ROOT / "examples/double.onnx"


def takes_logins(site: Daemon, extra: str = "") -> None:
    site.configure(f'[login]\nhost = "{site.host}"\n{extra}')


class Laptop:
    def __init__(self, folder: Path, **variables: str):
        self.folder = folder
        folder.mkdir(exist_ok=True)
        self.variables = {"ATOLL_CONTEXTS": str(folder / "logins"), **variables}

    def start(self, *arguments):
        command, environment = [*ATOLL, *map(str, arguments)], os.environ | self.variables
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, cwd=ROOT, env=environment, text=True, **pipes)

    def cli(self, *arguments, ok=True, text=""):
        with self.start(*arguments) as process:
            try:
                output, errors = process.communicate(text, CLI_S_MAX)
            finally:
                process.kill()
        done = subprocess.CompletedProcess(arguments, process.returncode, output, errors)
        assert has_succeeded(arguments, done) if ok else done.returncode, f"{arguments}: {output}{errors}"
        return done

    def json(self, *arguments):
        return json.loads(self.cli(*arguments, "--json").stdout)

    def refusal(self, *arguments):
        return self.cli(*arguments, ok=False).stderr


def invited(hub: Daemon, name: str, *terms: str) -> Laptop:
    """A laptop that has accepted the invitation of a new publisher."""
    laptop = Laptop(hub.folder.parent / f"laptop-{name}")
    laptop.cli("login", text=hub.json("publisher", "add", name, *terms)["invitation"])
    return laptop


class Link:
    """Carries connections to a site's port for logins, counts what they send, and can break or go silent."""

    def __init__(self, host: str):
        self._target = (host, LOGIN_PORT)
        self._listener = socket.create_server((host, 0))
        self.port = self._listener.getsockname()[1]
        self.sent = 0
        self.breaks_after = None
        self.on_break = lambda: None
        self.is_silent = False
        """Whether it drops everything, but closes nothing."""
        self.stalls_after = None
        """Once so much is sent, it does not even read, so that the sender blocks."""
        self._threads = [threading.Thread(target=self._accept)]
        self._sockets = []
        self._threads[0].start()

    def close(self):
        for connection in (self._listener, *self._sockets):
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for connection in (self._listener, *self._sockets):
            connection.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                laptop, _ = self._listener.accept()
                try:
                    site = socket.create_connection(self._target)
                except OSError:
                    laptop.close()
                    continue
                self._sockets += (laptop, site)
                for ends in ((laptop, site, True), (site, laptop, False)):
                    self._threads.append(threading.Thread(target=self._copy, args=ends))
                    self._threads[-1].start()

    def _copy(self, source, target, is_counted):
        with suppress(OSError):
            while piece := source.recv(1 << 16):
                self.sent += len(piece) if is_counted else 0
                if self.breaks_after is not None and self.sent > self.breaks_after:
                    self.breaks_after = None
                    self.on_break()
                    break
                while self.stalls_after is not None and self.sent > self.stalls_after:
                    time.sleep(0.1)
                if not self.is_silent:
                    target.sendall(piece)
        while self.is_silent:
            time.sleep(0.1)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
