"""Debian's MQTT broker and its clients on loopback. They are unpacked into ``.cache``, so no service starts."""

import getpass
import json
import re
import socket
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from tests.debian_programs import library_path, unpacked_program
from tests.process.certificates import certificate

FOLDER = Path(__file__).parents[1] / ".cache/mosquitto"
PACKAGES = ("mosquitto", "mosquitto-clients", "libmosquitto1", "libcjson1", "libdlt2", "libwrap0", "libnsl2")
ENVIRONMENT = {"LD_LIBRARY_PATH": library_path(FOLDER)}


def program(name: str) -> Path:
    return unpacked_program(name, FOLDER, PACKAGES)


def _wait(is_done, timeout_s, describe) -> None:
    ends_at = time.monotonic() + timeout_s
    while not is_done():
        assert time.monotonic() < ends_at, describe()
        time.sleep(0.05)


@dataclass
class Subscription:
    """What ``mosquitto_sub`` has printed."""

    file: Path

    def messages(self) -> list[tuple[str, str]]:
        return [tuple(line.split("\t", 1)) for line in self.file.read_text().split("\n")[:-1]]

    def events(self) -> list[dict]:
        return [json.loads(text) for _, text in self.messages()]

    def wait(self, count: int, timeout_s: float = 120) -> list[dict]:
        _wait(lambda: len(self.messages()) >= count, timeout_s, lambda: f"{len(self.messages())} of {count} messages")
        return self.events()


class Mosquitto:
    """A broker that keeps its port and its subscribers' sessions when it is stopped and started."""

    def __init__(self, folder: Path, *, users: dict[str, str] | None = None, tls=False, more=(), queued_max=0) -> None:
        """``more``: further lines of its configuration. The clients log in as the first of ``users``."""
        # Bound without listening, so that no other test gets the port while the broker is stopped.
        self._reserved = socket.socket()
        self._reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reserved.bind(("127.0.0.1", 0))
        self.port = self._reserved.getsockname()[1]
        self.folder = folder / f"mosquitto-{self.port}"
        self.folder.mkdir(parents=True)
        self.process = self.ca_file = self.key_file = None
        self._subscribers = []
        self._options = ["-h", "127.0.0.1", "-p", str(self.port), "-q", "1"]
        lines = [f"listener {self.port} 127.0.0.1", f"user {getpass.getuser()}", f"max_queued_messages {queued_max}"]
        lines += ["persistence true", f"persistence_location {self.folder}/", "set_tcp_nodelay true"]
        lines += [f"log_type {kind}" for kind in ("error", "warning", "notice", "information", "subscribe")]
        lines.append(f"password_file {self.folder}/users" if users else "allow_anonymous true")
        if users:
            (self.folder / "users").write_text("".join(f"{user}:{word}\n" for user, word in users.items()))
            self._run("mosquitto_passwd", "-U", self.folder / "users")
            user = next(iter(users))
            self._options += ["-u", user, "-P", users[user]]
        if tls:
            self.ca_file, self.key_file = certificate(self.folder)
            lines += [f"cafile {self.ca_file}", f"certfile {self.ca_file}", f"keyfile {self.key_file}"]
            self._options += ["--cafile", self.ca_file, "--cert", self.ca_file, "--key", self.key_file]
        (self.folder / "conf").write_text("\n".join((*lines, *more, "")))

    def url(self, topic: str) -> str:
        return f"{'mqtts' if self.ca_file else 'mqtt'}://127.0.0.1:{self.port}/{topic}"

    def start(self) -> None:
        log, command = self.folder / "log", [program("mosquitto"), "-c", self.folder / "conf"]
        with log.open("w") as file:
            self.process = subprocess.Popen(command, env=ENVIRONMENT, stdout=file, stderr=file)
        _wait(lambda: " running" in log.read_text(), 60, log.read_text)

    def stop(self) -> None:
        if self.process:
            self.process.terminate()
            self.process.wait(60)

    def publish(self, topic: str, *payloads: str | bytes, options=()) -> None:
        """Send each payload, which must be one line. ``options`` are further ones of ``mosquitto_pub``."""
        lines = b"".join((payload.encode() if isinstance(payload, str) else payload) + b"\n" for payload in payloads)
        self._run("mosquitto_pub", *self._options, *options, "-t", topic, "-l", input=lines)

    def subscribe(self, topic: str) -> Subscription:
        file = self.folder / f"subscriber{len(self._subscribers)}"
        options = [*self._options, "-t", topic, "-c", "-i", file.name, "-F", r"%t\t%p"]
        with file.open("w") as output:
            self._run("mosquitto_sub", *options, "-E", stdout=output)  # ends once the broker knows the session
            command = [program("mosquitto_sub"), *options]
            self._subscribers.append(subprocess.Popen(command, env=ENVIRONMENT, stdout=output))
        # It reconnects only if it has been connected, and a late subscription would repeat new retained messages.
        log = self.folder / "log"
        subscribed = re.compile(rf": {file.name} \d {re.escape(topic)}\n")
        _wait(lambda: len(subscribed.findall(log.read_text())) > 1, 60, log.read_text)
        return Subscription(file)

    def _run(self, name, *arguments, **options) -> None:
        subprocess.run([program(name), *arguments], env=ENVIRONMENT, check=True, timeout=120, **options)

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_) -> None:
        for process in filter(None, (*self._subscribers, self.process)):
            process.kill()
            process.wait()
        self._reserved.close()
