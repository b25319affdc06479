"""Two hubs in clouds and six shops behind routers, or one hub and three shops, and what their operators remember."""

import json
import socket
from collections import Counter
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from random import Random

from nat_networks import ORDINARY, Firewall, Internet
from released_sites import ReleasedSite, released_program
from year_machines import Disk, on
from year_plan import ONE_HUB, RELEASED, WITH_DATA

from tests.mosquitto import Mosquitto

PREVIOUS_RELEASE = "e815cd27"
FIREWALLS = {
    "shop-1": ORDINARY,
    "shop-2": Firewall(has_random_ports=True),
    "shop-3": ORDINARY,
    "shop-4": Firewall(mapping_s=30),
    "shop-5": ORDINARY,
    "shop-6": Firewall(has_random_ports=True, allows_udp=False),
}
SETTINGS = """
[membership]
link = "wan"
[serving]
workers = 1
[storage]
unnamed_blob_s = 60
[training]
jobs_kept = 3
"""
"""What is kept for an hour of running time or for 500 jobs would never stop growing within a run."""
DATA = """
[datasets.visits]
path = "{folder}/visits.csv"
code = "approved"
[datasets.patients]
path = "{folder}/patients.csv"
code = "approved"
[datasets.patients.privacy]
epsilon_total = 100.0
[sources.pump]
url = "{source}"
[sinks.out]
url = "{sink}"
"""
BACKUPS_KEPT = 2
BACKUPS = """
[backups]
recipients = ["{recipient}"]
samples = true
keep = {kept}
"""
CLASSES = ["low", "high"]
SAMPLES = f"""
[datasets.triage]
collect = "triage"
person = "patient"
classes = {json.dumps(CLASSES)}
samples_per_day = 1000000
[erasure]
admins = true
"""
START_S_MAX = 180


class YearSite(ReleasedSite):
    """A site with a disk of its own."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.disk = Disk(self.folder / "disk")
        self.machine.net.stack.callback(self.disk.unmount)
        self.state_dir = self.disk.folder / "state"
        self.broker: Mosquitto | None = None
        self.had_full_disk = False
        self.workers_killed = 0
        self.crashes = 0
        """The faults so far that may have kept it from noting which readings it had answered."""
        self.log_checked = 0
        """Characters."""

    def wait_ready(self, timeout_s: float = START_S_MAX):
        return super().wait_ready(timeout_s)

    @contextmanager
    def response(self, path: str, token: str, body=None, headers=()):
        """Send a request as an application on the site's machine does."""
        with closing(HTTPConnection("127.0.0.1", 8000)) as connection:
            with on(self.machine):
                connection.sock = socket.create_connection(("127.0.0.1", 8000), 30)
            sent = {"Authorization": f"Bearer {token}", "Content-Type": "application/json", **dict(headers)}
            connection.request("POST" if body else "GET", path, body and json.dumps(body), sent)
            with connection.getresponse() as response:
                yield response

    def ask(self, *request) -> tuple[int, dict]:
        with self.response(*request) as response:
            return response.status, json.loads(response.read())


class Fleet:
    """All machines, with their settings. ``year_actions.found_fleet`` starts the first sites."""

    def __init__(self, net: Internet, seed: int, *, has_one_hub: bool) -> None:
        self.net, self.rng = net, Random(seed)
        self.sites: dict[str, YearSite] = {}
        for name in ("hub",) if has_one_hub else ("hub", "hub-2"):
            net.name(f"{name}.example.org", host := net.cloud(name))
            self._add(name, host, f'announce = ["{name}.example.org"]')
        for name, firewall in FIREWALLS.items():
            if name in ONE_HUB or not has_one_hub:
                self._add(name, net.shop(name, firewall))
        self.hub = self.sites["hub"]
        self.with_data = [self.sites[name] for name in WITH_DATA]
        for name in self.sites.keys() & RELEASED:
            self.sites[name].program = released_program(net.folder / "released", PREVIOUS_RELEASE)

        self.backup_key = net.folder / "backup.key"
        self.root_key_file = net.folder / "safe/root.key"
        self.root_key = "--root-key", str(self.root_key_file), "--passphrase-file", str(self.hub.folder / "passphrase")
        self.has_backups = has_one_hub
        if self.has_backups:
            self._schedule_backups()

        self.done: Counter[str] = Counter()
        """How often each thing has happened."""
        self.token = ""
        """Of the applications that run all year."""
        self.admins: list[dict] = []
        """Key and token of each person; all but the last have left."""
        self.versions: list[str] = []
        """Of the model ``scale``, unless they are retired."""
        self.good_version = ""
        self.shares: list[str] = []
        self.standing_job = ""
        self.private_jobs: list[str] = []

    def _add(self, name, host, listen="") -> None:
        site = self.sites[name] = self.net.site(name, host, kind=YearSite)
        settings = SETTINGS
        if name in WITH_DATA:
            with on(host):
                site.broker = self.net.stack.enter_context(Mosquitto(site.folder))
            settings += DATA.format(folder=site.folder, source=site.broker.url("pump"), sink=site.broker.url("events"))
        site.configure(settings, f'http_tokens = "always"\n{listen}')

    def _schedule_backups(self) -> None:
        recipient = self.hub.json("backups", "key", str(self.backup_key))["recipient"]
        for site in self.sites.values():
            with site.config.open("a") as settings:
                settings.write(BACKUPS.format(recipient=recipient, kept=BACKUPS_KEPT))
                settings.write(SAMPLES if site in self.with_data else "")

    def running(self) -> list[YearSite]:
        return [site for site in self.sites.values() if site.process]

    def count(self, what: str) -> int:
        self.done[what] += 1
        return self.done[what]

    def as_admin(self, *words: str, text: str = "") -> str:
        return self.hub.cli(*words, "--admin-key", self.admins[-1]["file"], text=text).stdout

    def with_root_key(self, *words: str) -> None:
        self.hub.cli(*words, *self.root_key)
