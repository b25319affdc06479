"""Runs the sites of a deployment on this machine, with the commands that an operator types on real machines.

    with Fleet() as fleet:
        hub = fleet.add("hub", tier="core")
        shop = fleet.add("lyon", Path("shop.toml").read_text(), jurisdiction="FR")
        hub.atoll("apply", "fleet.toml")
        fleet.keep_open(hub)

Each site gets a loopback address, and a folder that stands for its disk: paths below /srv and /etc in its settings are
moved into that folder.
"""

import atexit
import ctypes
import json
import os
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from contextlib import suppress
from pathlib import Path

ATOLL = shutil.which("atoll", path=Path(sys.executable).parent) or "atoll"
# Not the usual ports: a site that is installed on this machine may hold those at every address.
PORTS = {"http_port": 18000, "grpc_port": 0, "metrics_port": 0, "mesh_port": 17411, "data_port": 17412}
PATIENCE_S = 600  # only ends a run that hangs
STOP_S = 20
PR_SET_PDEATHSIG = 1

os.environ.pop("FORCE_COLOR", None)  # Jupyter sets it, and commands would squeeze their tables into 80 columns


class Failed(Exception):
    """A command failed, or something did not happen."""


def step(title):
    print(f"\n== {title}", flush=True)


def say(text):
    for line in str(text).splitlines():
        print(f"   {line}", flush=True)


def until(what, look, timeout_s=PATIENCE_S, every_s=0.5):
    """Call `look` until it returns something true, and return that."""
    deadline = time.monotonic() + timeout_s
    while not (found := look()):
        if time.monotonic() > deadline:
            raise Failed(f"waited {timeout_s} s in vain until {what}")
        time.sleep(every_s)
    return found


class Site:
    def __init__(self, name, folder, host):
        self.name, self.folder, self.host = name, folder, host
        self.config, self.log, self.state = folder / "atoll.toml", folder / "atoll.log", folder / "state"
        self.url = f"http://{host}:{PORTS['http_port']}"
        self.process = None
        folder.mkdir()

    def path(self, path):
        """Return where a path of the site's settings, such as /srv/data/rows.csv, is on this machine."""
        local = self.folder / path.lstrip("/")
        local.parent.mkdir(parents=True, exist_ok=True)
        return local

    def configure(self, settings):
        """Write the site's file: the TOML text `settings`, and what keeps the site apart from the others."""
        sections = tomllib.loads(settings)
        sections.setdefault("listen", {}).update(PORTS, http_host=self.host, mesh_host=self.host)
        sections.setdefault("discovery", {})["mdns"] = False
        sections.setdefault("site", {})["state_dir"] = self.state
        with self.config.open("w", encoding="utf-8") as file:
            for name, section in sections.items():
                print(f"[{name}]", *self._pairs(section), "", sep="\n", file=file)

    def _pairs(self, table):
        return [f"{json.dumps(key, ensure_ascii=False)} = {self._toml(value)}" for key, value in table.items()]

    def _toml(self, value):
        if isinstance(value, dict):
            return "{" + ", ".join(self._pairs(value)) + "}"
        if isinstance(value, list):
            return "[" + ", ".join(map(self._toml, value)) + "]"
        if isinstance(value, str) and value.startswith(("/srv/", "/etc/")):
            value = self.path(value)
        return json.dumps(value, ensure_ascii=False, default=str)

    def atoll(self, *arguments, quiet=False, check=True):
        """Run a command at this site, show it with its output unless `quiet`, and return the output."""
        if not quiet:
            shown = [word.name if isinstance(word, Path) else str(word) for word in arguments]
            say(f"{self.name}$ atoll {shlex.join(shown)}")
        command = [ATOLL, *map(str, arguments), "--config", self.config]
        done = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )
        if check and done.returncode:
            raise Failed(f"atoll {arguments[0]} failed at {self.name}:\n{done.stdout}{done.stderr}")
        if not quiet:
            say(done.stderr + done.stdout)
        return done.stdout.strip()

    def json(self, *arguments, check=True):
        return json.loads(self.atoll(*arguments, "--json", quiet=True, check=check))

    def start(self):
        """Start the agent, and wait until it answers. It ends with the calling thread, even if that is killed."""
        prctl = ctypes.CDLL(None).prctl
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [ATOLL, "run", "--config", self.config],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,  # interrupting a notebook's cell must not stop the site
                preexec_fn=lambda: prctl(PR_SET_PDEATHSIG, signal.SIGTERM),  # noqa: PLW1509 - takes no lock
            )
        until(f"{self.name} runs", self._answers, every_s=0.1)

    def _answers(self):
        if self.process.poll() is not None:
            raise Failed(f"{self.name} does not start:\n{self.log.read_text()[-2000:]}")
        return (self.state / "run/agent.sock").exists() and self.atoll("status", quiet=True, check=False)

    def kill(self):
        """End the agent and its workers without warning."""
        # `self.process` is not the agent if `atoll` is a launcher.
        processes = self.json("status", check=False)["processes"]
        agent = next(process["pid"] for process in processes if process["name"] == "control")
        os.killpg(agent, signal.SIGKILL)
        self.process.wait()

    def stop(self):
        if self.process:
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_S)
            self.process.kill()
            self.process.wait()


class Fleet:
    def __init__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="atoll-"))
        self.sites = {}
        self.issuer = self.admin_key = self.root_key = None
        self.passphrase = self.folder / "passphrase"
        self.passphrase.write_text(secrets.token_urlsafe())
        self._network = f"127.{1 + secrets.randbelow(254)}.{secrets.randbelow(256)}"
        atexit.register(self.close)

    def site(self, name):
        """Return the site of that name. Before `add`, it is only a folder in which to put its data."""
        if name not in self.sites:
            self.sites[name] = Site(name, self.folder / name, f"{self._network}.{len(self.sites) + 1}")
        return self.sites[name]

    def add(self, name, settings="", *, region="main", tier="edge", jurisdiction="DE"):
        """Start a site with the TOML text `settings`. The first one founds the cluster, and the others join."""
        site = self.site(name)
        site.configure(settings)
        place = ["--name", name, "--region", region, "--tier", tier, "--jurisdiction", jurisdiction]
        if self.issuer:
            say(f"{self.issuer.name}$ atoll token create {shlex.join(place)}\n{name}$ atoll join TOKEN")
            site.atoll("join", self.issuer.atoll("token", "create", *place, quiet=True), quiet=True)
        else:
            say(f"{name}$ atoll init {shlex.join(place)}")
            site.atoll("init", *place, "--passphrase-file", self.passphrase, quiet=True)
            self.issuer = site
            self.admin_key, self.root_key = site.state / "identity/admin.key", site.state / "identity/operator/root.key"
        site.start()
        until(f"{self.issuer.name} sees {name}", lambda: name in self.alive())
        return site

    def alive(self):
        return [member["name"] for member in self.issuer.json("members")["members"] if member["status"] == "alive"]

    def keep_open(self, site):
        """Open the site's web UI, and wait for Ctrl-C."""
        step("The sites keep running until you press Ctrl-C")
        with suppress(KeyboardInterrupt):
            site.atoll("ui")
            say(f"For a new link, and likewise for any command: atoll ui --config {site.config}")
            signal.pause()

    def close(self, *, keep_files=False):
        atexit.unregister(self.close)
        for site in reversed(self.sites.values()):
            site.stop()
        if not keep_files:
            shutil.rmtree(self.folder, ignore_errors=True)

    def __enter__(self):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        return self

    def __exit__(self, kind, error, traceback):
        self.close(keep_files=isinstance(error, Exception))
        if isinstance(error, Exception):
            print(f"The sites' files and logs are in {self.folder}", file=sys.stderr)
        if isinstance(error, Failed):
            sys.exit(f"Failed: {error}")
        if isinstance(error, KeyboardInterrupt):
            sys.exit(130)
