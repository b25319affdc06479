"""Clusters of real daemons on loopback addresses of their own."""

import contextlib
import ipaddress
import json
import mmap
import os
import shutil
import signal
import sqlite3
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import Any, Self, TypeVar

import psutil
from exit_codes import has_succeeded
from preloaded import Process, preloaded

from agent.cli.shared.client import AdminClient
from agent.cli.site.join import SEEDS_KEY
from agent.drivers.system import keystore
from agent.logic.identity.certificates import issue_site
from agent.logic.identity.claims import Claims

ROOT = Path(__file__).parents[2]
MNIST = ROOT / ".cache/mnist"
ATOLL = (sys.executable, "-m", "agent")
PASSPHRASE = "correct horse battery"
"""Passphrase of every root key that tests make."""
IS_BUSY = "ATOLL_FORKS" in os.environ
"""Whether other tests run beside this one; benchmarks measure what the product promises."""
PATIENCE = 3 if IS_BUSY else 1
"""Times longer that everything may take on a busy machine."""
WAIT_S_MIN = 60.0 if IS_BUSY else 0.0
"""Shortest limit of a wait: a process may get no CPU time for seconds."""
LATE_S = 10.0 if IS_BUSY else 0.0
"""How much later than it should an answer may come, where a test measures times."""
POLL_S, POLL_S_MAX = 0.02, 0.5 if IS_BUSY else 0.05
"""Pauses between questions. They become longer while tests run beside each other, as each question costs CPU time."""
CLI_S_MAX = 60.0 * PATIENCE
WITH_TRAINERS = {("job", "submit"), ("job", "try")}
"""Commands that start trainers, and so are forked from the process that has loaded PyTorch."""
CONSENT = "plain_updates = true  # of the tests\n"
PLAIN_HTTP = "plain_http = true  # in a network of the test's own\n"
T = TypeVar("T")

_addresses = count(1)


def new_address() -> str:
    """A loopback address that no other test process uses: 127/8 has room for all of them."""
    block = 0x7F40_0000 + (os.getpid() & 0x3FFF) * 256
    return str(ipaddress.IPv4Address(block + next(_addresses)))


def patient(timeout_s: float) -> float:
    """The limit for what takes ``timeout_s`` at most while nothing else runs."""
    return max(timeout_s * PATIENCE, WAIT_S_MIN)


class FinalFailure(AssertionError):
    """What a test waits for can no longer happen."""


def check_not_failed(job: Mapping[str, Any]) -> None:
    """End the wait for a job that has failed."""
    if job["state"] == "failed":
        raise FinalFailure(f"the job has failed: {job['reason']}")


def has_finished(job: Mapping[str, Any]) -> bool:
    check_not_failed(job)
    return job["state"] == "finished"


def wait_for(ask: Callable[[], T], timeout_s: float = 30.0, what: str = "", of: "Sequence[Daemon]" = ()) -> T:
    """Poll until ``ask`` gives something true; fails with the last error and the daemons' logs.

    A ``FinalFailure`` ends the wait at once. Any other error means "not yet".
    """
    deadline, pause_s = time.monotonic() + patient(timeout_s), POLL_S
    problem = ""
    while time.monotonic() < deadline:
        try:
            if found := ask():
                return found
            problem = f"{found!r}"
        except FinalFailure as failure:
            raise FinalFailure(f"cannot happen any more: {what}; {failure}\n{_logs(of)}") from failure
        except Exception as error:  # noqa: BLE001 - a client's own, too
            problem = repr(error)
        time.sleep(pause_s)
        pause_s = min(1.2 * pause_s, POLL_S_MAX)
    raise AssertionError(f"not within {patient(timeout_s):g} s: {what}; last: {problem}\n{_logs(of)}")


def _logs(sites: "Sequence[Daemon]") -> str:
    return "\n".join(f"--- {site.name}\n{site.log()[-6000:]}" for site in sites)


def _knows_consent(program: Sequence[str]) -> bool:
    """Whether it has ``training.plain_updates``; a copy of the program is named by its ``PYTHONPATH``."""
    folders = [Path(word.removeprefix("PYTHONPATH=")) for word in program if word.startswith("PYTHONPATH=")]
    files = [folder / "agent/config/sections/training.py" for folder in folders if (folder / "agent").is_dir()]
    return all(file.exists() and "plain_updates" in file.read_text() for file in files)


class Daemon:
    """One site: its folder, its settings, and the process while it runs."""

    program: tuple[str, ...] = ATOLL
    """Empty for tests: a fork of a process that has loaded it (``preloaded``)."""
    script: tuple[str, ...] = ()
    """A Python file that runs the agent in such a fork, and its arguments."""
    allows_plain_updates = True
    """Whether its operator consents for all datasets, unlike by default, so that two sites are enough for a job."""

    def __init__(
        self,
        folder: Path,
        name: str,
        extra: str = "",
        state_dir: Path | None = None,
        host: str = "",
        within: tuple[str, ...] = (),
    ):
        """``within``: words before every command, such as ``ip netns exec NAME``."""
        self.name, self.folder, self.host = name, folder / name, host or new_address()
        self.within = within
        self.folder.mkdir(exist_ok=True)
        self.state_dir = state_dir or self.folder / "state"
        self.config = self.folder / "atoll.toml"
        self.process: subprocess.Popen[bytes] | Process | None = None
        self._orphans: list[psutil.Process] = []
        self._has_had_data = False
        self.configure(extra)

    def configure(self, extra: str = "", listen: str = "") -> None:
        """Write the settings; ``extra`` is more TOML."""
        if "http_tokens" not in listen and "public_url" not in listen:
            listen += '\nhttp_tokens = "never"'  # tests that share a site send requests with and without a token
        self.config.write_text(
            f'[site]\nstate_dir = "{self.state_dir}"\nruntime_dir = "{self.folder / "run"}"\n'
            f'[listen]\nhttp_host = "{self.host}"\nmesh_host = "{self.host}"\n{listen}\n{extra}\n'
        )
        if self.process is not None:
            self._write_consent()

    def _write_consent(self) -> None:
        """Add it to settings with a dataset, or take it out for a released program, which would refuse the key."""
        before = self.config.read_text() if self.config.exists() else ""
        text = before.replace(CONSENT, "").replace(PLAIN_HTTP, "")
        if not self.host.startswith("127.") and _knows_consent(self.program):  # one release has brought both keys
            text = text.replace("[listen]\n", f"[listen]\n{PLAIN_HTTP}")
        self._has_had_data |= "[datasets." in text  # so that removing a dataset changes no other setting
        is_wanted = self.allows_plain_updates and self._has_had_data and "\nplain_updates" not in text
        if is_wanted and _knows_consent(self.program):
            head, header, rest = text.partition("[training]\n")
            text = f"{head}{header}{CONSENT}{rest}" if header else f"[training]\n{CONSENT}{text}"
        if text != before:
            self.config.write_text(text)

    @property
    def space(self) -> str:
        """The network namespace that it runs in, if it has one of its own."""
        return self.within[-1] if self.within else ""

    @property
    def identity_dir(self) -> Path:
        return self.state_dir / "identity"

    @property
    def http(self) -> str:
        return f"{self.host}:8000"

    @property
    def admin(self) -> AdminClient:
        return AdminClient(self.folder / "run/agent.sock")

    def get(self, path: str, **query: str) -> dict[str, Any]:
        return self.admin.get(path, **query)

    def cli(
        self, *arguments: str, ok: bool = True, text: str = "", timeout_s: float = CLI_S_MAX, is_fresh: bool = False
    ) -> subprocess.CompletedProcess[str]:
        """Run a verb of the command line against this site; ``is_fresh``: in a Python that has loaded nothing yet."""
        self.wait_for_orphans()
        words = [*arguments, "--config", str(self.config)]
        if Daemon.program or is_fresh:
            done = subprocess.run(
                [*self.within, *ATOLL, *words],
                cwd=ROOT,
                capture_output=True,
                text=True,
                timeout=timeout_s,
                input=text,
                check=False,
            )
        else:
            done = preloaded(for_sites=arguments[:2] in WITH_TRAINERS).run(words, self.space, text, timeout_s)
        if ok:
            assert has_succeeded(arguments, done), f"{arguments}: {done.stdout}{done.stderr}\n{self.log()}"
        return done

    def forget_the_tokens_addresses(self) -> None:
        """Leave this site nothing but multicast to find others by; the daemon does not run."""
        database = sqlite3.connect(self.state_dir / "atoll.db")
        with contextlib.closing(database), database:
            database.execute("DELETE FROM meta WHERE key = ?", [SEEDS_KEY])

    def json(self, *arguments: str) -> Any:
        return json.loads(self.cli(*arguments, "--json").stdout)

    def start(self) -> Self:
        """Start the process; ``wait_ready`` waits for it."""
        assert self.process is None
        self.wait_for_orphans()
        self._write_consent()
        words = ("run", "--config", str(self.config))
        with (self.folder / "log").open("ab") as log:
            if self.program:
                self.process = subprocess.Popen(
                    [*self.within, *self.program, *words],
                    cwd=ROOT,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
            else:
                self.process = preloaded(for_sites=True).start((*self.script, *words), self.space, log, log)
        return self

    def log(self) -> str:
        path = self.folder / "log"
        return path.read_text() if path.exists() else ""

    def wait_for_log(self, text: str, after: int = 0) -> None:
        """Wait until the log holds ``text`` beyond its first ``after`` characters; other answers may come first."""
        wait_for(lambda: text in self.log()[after:], 10, f"{self.name} logs {text!r}", [self])

    def is_ready(self) -> bool:
        assert self.process is not None
        if self.process.poll() is not None:
            raise FinalFailure(f"{self.name} has ended:\n{self.log()}")
        return bool(self.get("/1/status")["state"] != "starting")

    def wait_ready(self, timeout_s: float = 30.0) -> Self:
        wait_for(self.is_ready, timeout_s, f"{self.name} is ready", [self])
        return self

    def alive(self) -> set[str]:
        """Names of the sites that it holds to be alive."""
        rows = self.get("/1/members")["members"]
        return {row["name"] for row in rows if row["status"] == "alive"}

    def pid_of(self, name: str) -> int:
        """Process id of one of its processes, by the name in ``atoll status``."""
        rows = self.get("/1/status")["processes"]
        found = [int(row["pid"]) for row in rows if row["name"] == name and row["pid"]]
        return found[0]

    def model(self, name: str, version: str) -> dict[str, Any]:
        """The site's own state of a model version."""
        rows = self.get("/1/status")["models"]
        return {(row["name"], row["version"]): row for row in rows}[name, version]  # type: ignore[no-any-return]

    def listed_job(self, job: str) -> dict[str, Any]:
        """The job's row in the list. Poll this: for the whole job, the site asks the other sites each time."""
        rows = self.get("/1/jobs")["jobs"]
        return {row["id"]: row for row in rows}[job]  # type: ignore[no-any-return]

    def children(self) -> list[psutil.Process]:
        assert self.process is not None
        return psutil.Process(self.process.pid).children(recursive=True)

    def kill(self) -> None:
        """SIGKILL to the control process alone."""
        assert self.process is not None
        with contextlib.suppress(psutil.NoSuchProcess):
            self.process.send_signal(signal.SIGSTOP)  # it starts no more of them meanwhile
            self._orphans = self.children()
        self.process.kill()
        self.process.wait()
        self.process = None

    def wait_for_orphans(self) -> None:
        """The other processes of a killed site end by themselves; until then they hold its ports and files."""
        psutil.wait_procs(self._orphans, patient(10))
        self._orphans = []

    def crash(self) -> None:
        """The power of the whole site goes: SIGKILL to each of its processes."""
        self.kill()
        for child in self._orphans:
            # Its workers end by themselves when the daemon is gone: some may have.
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()

    def stop(self, timeout_s: float = 60.0) -> tuple[int, float]:
        """SIGTERM; the exit code and the seconds it took."""
        assert self.process is not None
        began = time.monotonic()
        self.process.send_signal(signal.SIGTERM)
        code = self.process.wait(timeout_s)
        self.process = None
        return code, time.monotonic() - began

    def clean_up(self) -> None:
        if self.process is not None and self.process.poll() is None:
            children = []
            with contextlib.suppress(psutil.NoSuchProcess):  # it may end by itself at any moment
                children = self.children()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.stop()
            if self.process is not None:
                self.kill()
            for child in children:
                with contextlib.suppress(psutil.Error):
                    child.kill()
            psutil.wait_procs(children, 5)
        self.process = None


def freeze(pid: int, for_s: float) -> None:
    """Let a process stand still for so long, and no longer because the machine is busy."""
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))
    os.kill(pid, signal.SIGSTOP)
    try:
        time.sleep(for_s)
    finally:
        os.kill(pid, signal.SIGCONT)
        os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


def found(folder: Path, name: str, jurisdiction: str = "DE", **options: Any) -> Daemon:
    """A new cluster's first site, not running."""
    founder = Daemon(folder, name, **options)
    make_founder(founder, jurisdiction)
    return founder


def make_founder(founder: Daemon, jurisdiction: str = "DE", tier: str = "edge") -> None:
    """Write the keys that ``atoll init`` makes."""
    founder.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    (founder.folder / "passphrase").write_text(f"{PASSPHRASE}\n")
    keystore.found_cluster(
        founder.identity_dir,
        name=founder.name,
        region=f"region-{founder.name}",
        tier=tier,
        jurisdiction=jurisdiction,
        roles=(),
        passphrase=PASSPHRASE,
        now=datetime.now(UTC),
    )


def make_member(founder: Daemon, site: Daemon, jurisdiction: str = "DE", region: str = "", tier: str = "edge") -> None:
    """Write the keys that ``atoll join`` leaves behind; neither site has to run.

    The new site knows no addresses: it finds the others by multicast or by the seeds in its settings.
    """
    issuing = keystore.load(founder.identity_dir)
    assert issuing.issuer is not None
    site.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    keys = keystore.prepare_join(site.identity_dir)
    claims = Claims(
        issuing.cluster,
        site.name,
        region or f"region-{site.name}",
        tier,
        jurisdiction,
        (),
        keys.gossip_private.public_key().public_bytes_raw(),
    )
    leaf = issue_site(issuing.issuer, keys.site_private.public_key(), claims, datetime.now(UTC))
    keystore.complete_join(
        site.identity_dir, chain=(leaf, issuing.issuer.certificate), root=issuing.root, trust=issuing.trust
    )


def make_cluster(sites: Sequence[Daemon]) -> None:
    """The first site founds a cluster that all others belong to; none runs."""
    make_founder(sites[0])
    for site in sites[1:]:
        make_member(sites[0], site)


def admit(founder: Daemon, name: str, jurisdiction: str = "DE", extra: str = "") -> Daemon:
    """Another site of the cluster, not running."""
    joiner = Daemon(founder.folder.parent, name, extra)
    make_member(founder, joiner, jurisdiction)
    return joiner


def join(founder: Daemon, joiner: Daemon, jurisdiction: str = "DE") -> None:
    """Admit a site with the commands that a user types; the founder runs."""
    joiner.cli("join", token_for(founder, joiner.name, jurisdiction))
    joiner.forget_the_tokens_addresses()


def token_for(founder: Daemon, name: str, jurisdiction: str = "DE", *more: str) -> str:
    """A join token from the running founder."""
    return founder.cli(
        "token",
        "create",
        "--name",
        name,
        "--region",
        f"region-{name}",
        "--tier",
        "edge",
        "--jurisdiction",
        jurisdiction,
        *more,
    ).stdout.split()[0]


@contextlib.contextmanager
def scratch() -> Iterator[Path]:
    """A folder with a short name (a Unix socket's path has at most 107 characters)."""
    folder = Path(tempfile.mkdtemp(prefix="atoll-", dir="/tmp"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


@contextlib.contextmanager
def running(*daemons: Daemon) -> Iterator[None]:
    """Ends them whatever happens."""
    try:
        yield
    finally:
        for daemon in daemons:
            daemon.clean_up()


@contextlib.contextmanager
def that_met(places: Mapping[str, str], settings: Callable[[Daemon], None] = lambda _: None) -> Iterator[list[Daemon]]:
    """Running sites that all hold each other alive.

    Args:
        places: the jurisdiction of each by its name; the first founds the cluster.
        settings: is given each site before it starts.
    """
    (name, jurisdiction), *others = places.items()
    with scratch() as folder:
        founder = found(folder, name, jurisdiction)
        every = [founder, *(admit(founder, *other) for other in others)]
        for site in every:
            settings(site)
        with running(*every):
            start_together(*every)
            yield every


def start_together(*sites: Daemon, timeout_s: float = 60.0) -> None:
    """Start sites at once and wait until each is ready and holds all others alive."""
    for site in sites:
        site.start()
    for site in sites:
        site.wait_ready(timeout_s)
    names = {site.name for site in sites}
    wait_for(lambda: all(site.alive() >= names for site in sites), timeout_s, "all meet", sites)


def write_digits(folder: Path, *, part: int, samples: int = 900) -> Path:
    """A small data set in the recipe's format: a slice of MNIST, else scikit-learn's digits."""
    folder.mkdir(parents=True)
    if (MNIST / "train-images-idx3-ubyte").exists():
        with (MNIST / "train-images-idx3-ubyte").open("rb") as file:
            images = memoryview(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))[16:]
        labels = (MNIST / "train-labels-idx1-ubyte").read_bytes()[8:]
        side = 28
    else:
        from sklearn.datasets import load_digits  # noqa: PLC0415 - only without MNIST

        digits = load_digits()
        side = 8
        images = b"".join(bytes(int(v * 15) for v in row) for row in digits.data)
        labels = bytes(int(v) for v in digits.target)
    pixels, available = side * side, len(labels)
    start = part * samples % (available - samples)
    for name, first, number in (("train", start, samples), ("t10k", 0, 200)):
        chosen = images[first * pixels : (first + number) * pixels]
        header = struct.pack(">HBBIII", 0, 8, 3, number, side, side)
        (folder / f"{name}-images-idx3-ubyte").write_bytes(header + chosen)
        header = struct.pack(">HBBI", 0, 8, 1, number)
        (folder / f"{name}-labels-idx1-ubyte").write_bytes(header + labels[first : first + number])
    return folder


def digits(samples: int = 900) -> Callable[[Daemon], None]:
    """Settings for ``that_met``: each site has a part of the digits of its own."""
    parts = count()

    def bind(site: Daemon) -> None:
        data = write_digits(site.folder / "data", part=next(parts), samples=samples)
        site.configure(f'[datasets.digits]\npath = "{data}"')

    return bind


def submit_job(site: Daemon, **keys: Any) -> str:
    """Submit a job; its id."""
    values = {
        "name": "digits",
        "recipe": "mnist-2nn",
        "dataset": "digits",
        "rounds": 2,
        "learning_rate": 0.1,
        "sites_min": 2,
        **keys,
    }
    path = site.folder / "job.toml"
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))
    return str(site.json("job", "submit", str(path))["id"])
