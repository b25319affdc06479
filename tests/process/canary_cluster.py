"""Three sites with privacy floors and canaries in their data, and everything that has left them.

A canary is a text, date or number that only one site's files have. tcpdump captures the sites' own addresses on the
loopback card, and the traffic is decrypted with their keys (``packet_reading``).
"""

import contextlib
import json
import re
import shutil
import struct
import subprocess
import tarfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from urllib.parse import urlencode

import httpx
from daemon_cluster import Daemon, found, make_founder, make_member, running, scratch, start_together, wait_for
from packet_reading import read_capture, secrets
from PIL import Image
from released_sites import released_program
from tls_secrets import SECRETS
from wire_cluster import PROGRAM, Tcpdump, gossip_key

WEIGHTS = {"north": 61873.25, "south": 27419.75, "west": 93651.25}
"""float32 holds them exactly. All rows of a site have one, so that their mean is a canary too."""
BORN = {"north": "1911-03-07", "south": "1912-05-19", "west": "1913-08-23"}
ROWS = 60
COMMAND_S_MAX = 600.0
"""A support bundle reads each data set in a new process."""
ENDED = ("finished", "failed", "cancelled")
FLOORS = {
    "secure": "secure_sum = true",
    "few": "sites_min = 3",
    "noisy": "epsilon_total = 1000.0",
    "open": "",
    "bare": "sites_min = 3",
    "broken": "secure_sum = true",
    "pictures": "secure_sum = true",
}
"""By data set. ``bare`` has no header, and ``broken`` a line that does not fit."""
ENDLESS = ("/watch", "/events")


@cache
def ways_out() -> dict:
    """What the features of this checkout register at a running site: ``questions``, and ``pages`` with their roles."""
    with scratch() as folder, running(site := found(folder, "lone", extra="[discovery]\nmdns = false")):
        site.script = (str(Path(__file__).with_name("ways_out.py")), str(folder / "ways.json"))
        site.start().wait_ready().json("ui")
        return json.loads((folder / "ways.json").read_text())


@contextlib.contextmanager
def _browsing(site: Daemon, *flags: str) -> Iterator[Callable[..., bytes]]:
    """Sign in, and give a function that returns the answer at a path, or the error: that leaves the site too.

    It keeps its connection, because a site searches all sockets of the machine for the owner of each new one.
    """
    page, link = site.json("ui", *flags)["url"].split("/#link=")
    options = {"timeout": COMMAND_S_MAX, "follow_redirects": True, "trust_env": False, "verify": False}  # no TLS
    with httpx.Client(base_url=page, headers={"Origin": page}, **options) as browser:
        browser.post("/session", json={"link": link}).raise_for_status()

        def fetch(path: str, body: dict | None = None) -> bytes:
            response = browser.request("POST" if body else "GET", path, json=body)
            assert response.status_code != 401, path
            return response.content

        yield fetch


def canaries(site: str) -> re.Pattern[bytes]:
    """Matches the canaries of a site as text, and its number as in a tensor or a message."""
    weight = WEIGHTS[site]
    texts = (f"canary{site}", BORN[site], str(weight)[:-1])
    packed = (re.escape(struct.pack(form, weight)) for form in ("<f", "<d", ">d"))
    return re.compile(b"|".join([*(rb"(?i:%s)\w*" % re.escape(text.encode()) for text in texts), *packed]))


def write_data(site: Daemon) -> dict[str, Path]:
    """Write the files of each data set, with a canary in every name."""
    mark, born, weight = f"Canary{site.name}", BORN[site.name], WEIGHTS[site.name]
    rows = [f"{mark}Name{n},{born},{weight},{f'{mark}Dose' if n == 7 else n},{n % 9},{n % 2}" for n in range(ROWS)]
    header = "name,born,weight,dose,age,ill"
    files = {
        "table": [header, *rows],
        "bare": [f"{mark}Name{n},{born},{mark}Code{n}" for n in range(ROWS)],
        "broken": [header, *rows, f"{rows[0]},{mark}Extra"],
    }
    paths = {name: site.folder / f"{mark}{name}.csv" for name in files}
    for name, lines in files.items():
        paths[name].write_text("\n".join(lines))
    paths["pictures"] = site.folder / f"{mark}Pictures"
    for n in range(24):
        (folder := paths["pictures"] / (f"{mark}Class" if n % 2 else "well")).mkdir(parents=True, exist_ok=True)
        Image.new("L", (6, 4), 10 * n).save(folder / f"{mark}File{n}.png")
    (folder / f"{mark}Damaged.png").write_bytes(b"no picture")
    return {name: paths.get(name, paths["table"]) for name in FLOORS}


class Site(Daemon):
    """With a ``release``, its agent and its commands are those of that program."""

    release: tuple[str, ...] = ()
    discovery = ""
    """Its settings for finding the others."""

    def cli(self, *arguments, ok=True, text=""):
        if not self.release:
            return super().cli(*arguments, ok=ok, text=text, timeout_s=COMMAND_S_MAX)
        words = [*self.release, *arguments, "--config", str(self.config)]
        done = subprocess.run(words, capture_output=True, text=True, input=text, timeout=COMMAND_S_MAX, check=False)
        assert done.returncode == 0 or not ok, f"{arguments}: {done.stdout}{done.stderr}"
        return done


@dataclass
class Watched:
    """The running sites, and what others have got from them."""

    sites: list[Site]
    capture: Tcpdump
    jobs: dict[str, str] = field(default_factory=dict)
    """Ids by name."""
    got: list[tuple[str, bytes, str]] = field(default_factory=list)
    """Where it was seen, its content, and the site whose own canaries it may have."""

    def ask(self, site: Site, *words: str, is_own: bool = False) -> str:
        """Run a command and keep its output; ``is_own``: it is for the site's operator."""
        done = site.cli(*words, ok=False)
        text = done.stdout + done.stderr
        self.got.append((f"atoll {' '.join(words[:2])}", text.encode(), site.name * is_own))
        return text

    def submit(self, name: str, code: str, more: str = "", **keys: object) -> None:
        """Submit a job of one round at all sites; ``more``: the end of its file."""
        folder = self.sites[0].folder
        (folder / f"{name}.py").write_text(code)
        keys = {"name": name, "code": f"{name}.py", "rounds": 1, "sites_min": 3, **keys}
        lines = [f"{key} = {json.dumps(value)}" for key, value in keys.items()]
        (path := folder / f"{name}.toml").write_text("\n".join([*lines, more]))
        submitted = self.sites[0].json("job", "submit", str(path))
        self.jobs[name] = submitted["id"]
        if keys["dataset"] == "noisy":
            for site in self.sites:
                wait_for(lambda site=site: site.cli("code", "approve", submitted["code"]), 60, "approved")

    def outcome(self, name: str) -> dict:
        """Wait until a job has ended, or no site can begin it."""
        job = self.jobs[name]

        def look() -> dict | None:
            found = self.sites[0].get(f"/1/jobs/{job}")
            is_stuck = all(f"job {job}: Initialise failed" in site.log() for site in self.sites)
            return found if found["state"] in ENDED or is_stuck else None

        return wait_for(look, 300, f"the end of {name}", self.sites)

    def look_around(self) -> None:
        """Get all that admins, authors and helpers can get."""
        for site, other in zip(self.sites, [*self.sites[1:], self.sites[0]], strict=True):
            asker = self.sites[site is self.sites[0]]
            for words in (("logs", site.name, "--lines", "5000"), ("doctor", site.name), ("status", site.name)):
                text = self.ask(asker, *words, "--json")
                assert text.lstrip().startswith(("{", "[")), text
            self.got.append(("the journal", site.log().encode(), ""))
            subjects = [{"job": job, "id": job, "name": "final"} for job in self.jobs.values()]
            subjects.append({"name": site.name, "site": site.name})
            self.got += self.answers(site, subjects) + self.pages(site, subjects)
            for job in self.jobs.values():
                self.got.append(("job show", json.dumps(other.get(f"/1/jobs/{job}")).encode(), other.name))

    def answers(self, site: Site, subjects: list[dict], asker: Site | None = None) -> list[tuple[str, bytes, str]]:
        """Ask ``site`` every registered question as an admin, without arguments and with each of ``subjects``."""
        bodies = [{"arguments": json.dumps(subject)} for subject in ({}, {"lines": 5000}, *subjects)]
        with _browsing(asker or self.sites[site is self.sites[0]]) as fetch:
            got = [
                (f"the question {name}", fetch(f"/ask/{site.name}/{name}", body), "")
                for name in ways_out()["questions"]
                for body in bodies
            ]
        assert any(b'"records"' in content for _, content, _ in got), got[0]
        return got

    def pages(self, site: Site, subjects: list[dict], *, is_viewer: bool = False) -> list[tuple[str, bytes, str]]:
        """Read every registered path of a site's web UI. ``subjects`` fill its variables and its query."""
        urls = {
            re.sub(r"{(\w+)[^}]*}", lambda part, at=subject: at.get(part[1], "final"), path) + query
            for path, role in ways_out()["pages"].items()
            if not path.endswith(ENDLESS) and (role == "viewer" or not is_viewer)
            for subject in subjects
            for query in ("", f"?{urlencode(subject)}")
        }
        with _browsing(site, *["--read-only"] * is_viewer) as fetch:
            return [("the web UI", fetch(url), "") for url in sorted(urls)]

    def fetch_result(self, name: str) -> Path:
        out = self.sites[1].folder / f"result-{name}"
        self.ask(self.sites[1], "job", "result", self.jobs[name], "--out", str(out))
        self.got += [(f"the result's {path.name}", path.read_bytes(), "") for path in out.glob("*")]
        return out

    def pack_bundle(self, site: Site) -> None:
        site.cli("support-bundle", str(file := site.folder / "bundle.tar.gz"))
        with tarfile.open(file) as archive:
            self.got += [("the support bundle", archive.extractfile(member).read(), "") for member in archive]

    def decrypt(self) -> bytes:
        """Stop the sites, and return all that they have sent each other."""
        for site in self.sites:
            site.clean_up()
        time.sleep(1.2)  # tcpdump gets its last packets from the kernel after a second
        self.capture.end()
        known = secrets(self.capture.file.with_name("keys") / SECRETS)
        clear = read_capture(self.capture.file, known, {member.host: gossip_key(member) for member in self.sites})
        assert not clear.closed, clear.closed[:10]
        self.got += [("the traffic", text, "") for text in clear.texts]
        return b"".join(clear.texts)

    def leaks(self) -> dict[str, set[bytes]]:
        """The canaries that were seen, by place."""
        found: dict[str, set[bytes]] = {}
        for name in WEIGHTS:
            pattern = canaries(name)
            for place, content, owner in self.got:
                if name != owner and (seen := pattern.findall(content)):
                    found.setdefault(place, set()).update(seen)
        return found


def with_tables(site: Site) -> str:
    """Write a site's data sets, and return their settings."""
    settings = '[serving.code]\nallowed = "signers"\n'
    for name, path in write_data(site).items():
        settings += f'[datasets.{name}]\npath = "{path}"\ncode = "signers"\nstatistics = ["*"]\n'
        settings += f'holdout = 0.25\nmodels = ["*"]\nprivacy = {{ {FLOORS[name]} }}\n'
    return settings


@contextlib.contextmanager
def watched(folder: Path, commit: str = "", settings=with_tables, hub_in: str = "DE") -> Iterator[Watched]:
    """Start the sites, each with the admin's key; with a ``commit``, from that release."""
    sites = [Site(folder, name) for name in WEIGHTS]
    make_founder(sites[0], hub_in)
    for site in sites[1:]:
        make_member(sites[0], site)
        shutil.copy(sites[0].identity_dir / "admin.key", site.identity_dir)
    release = released_program(folder / "released", commit) if commit else ()
    seeds = json.dumps([f"{site.host}:7411" for site in sites])
    for site in sites:
        site.discovery = f"[discovery]\nmdns = false\nseeds = {seeds}\n"
        site.configure(site.discovery + settings(site))
        site.script = (str(PROGRAM), str(folder / "keys"))
        site.program = site.release = release
    if release:  # its gateway is no fork, so each of its processes must be told
        (folder / "keys").mkdir()
        hook = f"import runpy\nrunpy.run_path({str(PROGRAM)!r})['write_down']({str(folder / 'keys' / SECRETS)!r})"
        (folder / "released/sitecustomize.py").write_text(hook)
    hosts = " or ".join(f"dst host {site.host} or src host {site.host}" for site in sites)
    capture = Tcpdump((), folder / "traffic.pcap", "lo", f"( {hosts} ) and portrange 7411-7412")
    with contextlib.closing(capture), running(*sites):
        start_together(*sites, timeout_s=240)
        yield Watched(sites, capture)
