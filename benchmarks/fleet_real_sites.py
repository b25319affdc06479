"""Whole sites on loopback addresses in a network namespace, and what the kernel counts of them.

Each site runs with a group id of its own. nft gives its connections the site's address by that id, so that other sites
see a member calling, and counts the bytes of each address. Needs root, iproute2 and nftables.
"""

import contextlib
import ctypes
import http.client
import json
import os
import re
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import harness
import psutil
from daemon_cluster import ATOLL, Daemon
from namespaces import ip, tool
from preloaded import CLONE_NEWNET, preloaded

from agent.foundation.errors import AtollError

PLACES = (("north", "DE"), ("south", "FR"), ("west", "DE"))
MESH_PORT, DATA_PORT, HTTP_PORT = 7411, 7412, 8000
FIRST_GROUP_ID = 50_000
REQUEST = json.dumps({"inputs": [{"name": "x", "datatype": "FP32", "shape": [1], "data": [1]}]})
ANSWER_S_MAX, COMMAND_S_MAX = 60.0, 120.0


class Failed(Exception):
    """A phase did not reach its end."""


class Site(Daemon):
    """The real program, started as systemd would. Only commands are forked, so that they cost the machine little."""

    def __init__(self, folder: Path, number: int, space: str, extra: str) -> None:
        host = f"127.10.{number // 250}.{number % 250 + 1}"
        self.number, self.group_id, self._log_read = number, FIRST_GROUP_ID + number, 0
        extra = f'[page]\nhost = "{host}"\n{extra}'
        super().__init__(folder, f"site-{number:03}", extra, host=host, within=(space,))

    @property
    def place(self) -> list[str]:
        """Arguments of ``init`` and ``token create``."""
        region, jurisdiction = PLACES[self.number % len(PLACES)]
        return ["--name", self.name, "--region", region, "--tier", "edge", "--jurisdiction", jurisdiction]

    def command(self, *words: str) -> str:
        words = (*words, "--config", str(self.config))
        try:
            done = preloaded().run(words, self.space, "", COMMAND_S_MAX)
        except subprocess.TimeoutExpired:
            raise Failed(f"atoll {words[0]} at {self.name} did not end") from None
        if done.returncode:
            raise Failed(f"atoll {words[0]} at {self.name}: {(done.stderr or done.stdout)[-400:]}")
        return done.stdout

    def power_on(self) -> None:
        with (self.folder / "log").open("ab") as log:
            self.process = subprocess.Popen(
                [*ATOLL, "run", "--config", str(self.config)],
                cwd=harness.ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                group=self.group_id,
            )

    def pids(self) -> list[int]:
        """The control process, then its descendants."""
        is_running = self.process is not None and self.process.poll() is None
        found = [self.process.pid] if is_running else []
        for pid in found:
            with contextlib.suppress(OSError):
                for task in Path(f"/proc/{pid}/task").iterdir():
                    found += map(int, (task / "children").read_text().split())
        return found

    def ask(self, path: str, **query: str) -> dict:
        """The admin API's answer; empty while there is none."""
        if not self.pids():
            raise Failed(f"{self.name} has ended: {self.log()[-400:]}")
        try:
            return self.get(path, **query)
        except AtollError:
            return {}

    def infer(self, model: str) -> int | str:
        """What the model makes of the number 1, or what went wrong."""
        connection = http.client.HTTPConnection(self.host, HTTP_PORT, timeout=ANSWER_S_MAX)
        try:
            connection.request("POST", f"/v2/models/{model}/infer", REQUEST)
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return repr(error)
        finally:
            connection.close()
        if response.status != http.HTTPStatus.OK:
            return f"{response.status} {text[:200]}"
        return round(json.loads(text)["outputs"][0]["data"][0])

    def new_log_lines(self) -> list[str]:
        """What it has logged since the last call."""
        log = self.log()
        new, self._log_read = log[self._log_read :], len(log)
        return new.splitlines()


def cut_power(sites: Sequence[Site]) -> None:
    """Freeze all processes of these sites, so that none sees another one end, and kill them."""
    processes = []
    for _ in range(2):  # the second time for children that were just started
        processes = [pid for site in sites for pid in site.pids()]
        _signal(processes, signal.SIGSTOP)
    _signal(processes, signal.SIGKILL)
    for site in sites:
        if site.process is not None:
            site.process.wait()
            site.process = None
    while any(map(_holds_files, processes)):
        time.sleep(0.05)


def _signal(pids: Sequence[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def _holds_files(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@contextlib.contextmanager
def namespace(name: str) -> Iterator[None]:
    """Move this thread into a new network namespace that has only a loopback interface, and back."""

    def enter(descriptor: int) -> None:
        if ctypes.CDLL(None, use_errno=True).setns(descriptor, CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "cannot enter the network namespace")

    with contextlib.ExitStack() as stack:
        ip("netns", "add", name)
        stack.callback(ip, "netns", "delete", name)
        ip("-n", name, "link", "set", "lo", "mtu", "1500", "up")
        stack.callback(enter, stack.enter_context(Path("/proc/thread-self/ns/net").open()).fileno())
        with Path("/run/netns", name).open() as new:
            enter(new.fileno())
        yield


def _nft(*words: str, text: str | None = None) -> str:
    done = subprocess.run([tool("nft"), *words], input=text, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout


def count_traffic(sites: Sequence[Site]) -> None:
    """Install the rules whose counters a ``Reading`` has."""
    sources = ", ".join(f"{site.group_id} : {site.host}" for site in sites)
    ports = f"{{ {MESH_PORT}, {DATA_PORT} }}"
    _nft(
        "-f",
        "-",
        text=f"""table ip fleet {{
        counter datagrams {{}}; counter streams {{}}; counter accepted {{}}
        set sent {{ type ipv4_addr; flags dynamic; }}
        chain sources {{ type nat hook postrouting priority srcnat
            tcp dport {ports} snat to meta skgid map {{ {sources} }}
        }}
        chain sender {{
            ct direction original update @sent {{ ct reply ip daddr counter }}
            ct direction reply update @sent {{ ct reply ip saddr counter }}
        }}
        chain arriving {{ type filter hook prerouting priority filter
            tcp sport {ports} tcp flags & (syn | ack) == syn | ack counter name accepted
            udp dport {MESH_PORT} counter name datagrams jump sender
            meta l4proto tcp ct original proto-dst {ports} counter name streams jump sender
        }}
    }}""",
    )


@dataclass
class Reading:
    """The kernel's counters at one moment."""

    at: float
    bytes: Counter[str]
    """With IP headers: by ``datagrams`` and ``streams``, and by the sender's address."""
    packets: Counter[str]
    """By ``datagrams``, ``streams`` and ``accepted`` (one for each connection)."""
    control_s: Counter[int]
    whole_s: Counter[int]
    """CPU time, by the id of a site's control process."""

    @classmethod
    def take(cls, sites: Sequence[Site]) -> "Reading":
        reading = cls(time.monotonic(), Counter(), Counter(), Counter(), Counter())
        for item in json.loads(_nft("-j", "list", "table", "ip", "fleet"))["nftables"]:
            if counter := item.get("counter"):
                reading.bytes[counter["name"]] = counter["bytes"]
                reading.packets[counter["name"]] = counter["packets"]
            for element in item.get("set", {}).get("elem", ()):
                reading.bytes[element["elem"]["val"]] = element["elem"]["counter"]["bytes"]
        for pids in filter(None, (site.pids() for site in sites)):
            times = [_cpu_s(pid) for pid in pids]
            reading.control_s[pids[0]], reading.whole_s[pids[0]] = times[0][0], sum(map(sum, times))
        return reading


def _cpu_s(pid: int) -> tuple[float, float]:
    """CPU time of a process, and of its children that have ended."""
    try:
        times = psutil.Process(pid).cpu_times()
        # Its CPU clock (clock_getcpuclockid(3)) is exact; an idle site uses only a few clock ticks.
        return time.clock_gettime(~pid << 3 | 2), times.children_user + times.children_system
    except (psutil.NoSuchProcess, OSError):
        return 0.0, 0.0


def open_connections() -> int:
    """Established connections between sites."""
    rows = (line.split() for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:])
    return sum(row[3] == "01" and int(row[1][-4:], 16) in (MESH_PORT, DATA_PORT) for row in rows)


def memory_mib(site: Site) -> float:
    """Proportional set size of a site's processes."""
    kib = 0
    for pid in site.pids():
        with contextlib.suppress(OSError):
            found = re.search(r"^Pss:\s+(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_text(), re.MULTILINE)
            kib += int(found[1]) if found else 0
    return kib / 1024
