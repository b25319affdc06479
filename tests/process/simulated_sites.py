"""Two hundred sites that exist only on the page; a seed decides how they are."""

import asyncio
import hashlib
import math
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Any

from aiohttp import web
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.config.holding_kinds import LOCAL_MODELS
from agent.daemon.api import site_questions
from agent.drivers.system.clock import wall_s
from agent.features.web_ui.daemon.page import document_signing, sites, upgrade_drafts, upgrades
from agent.features.web_ui.daemon.page.sites import SiteReports, SiteViews
from agent.foundation.errors import Unreachable
from agent.foundation.ids import SiteId
from agent.logic.identity.admin_challenges import CHALLENGE_BYTES, Challenges
from agent.logic.identity.document_signing import check_document
from agent.wire.answers.catalog import SubmittedDocument
from agent.wire.answers.members import MemberRow
from agent.wire.answers.upgrades import Upgrade
from agent.wire.catalog_documents import Body, Document, Release, Rollout, Stamp
from agent.wire.mesh_calls import AdminProof, SiteAsked
from agent.wire.messagepack_codec import unpack

REGIONS = {
    "berlin": ("DE", 52.5, 13.4, 18),
    "hamburg": ("DE", 53.6, 10.0, 14),
    "munich": ("DE", 48.1, 11.6, 16),
    "ruhr": ("DE", 51.5, 7.2, 16),
    "paris": ("FR", 48.9, 2.4, 20),
    "lyon": ("FR", 45.8, 4.8, 12),
    "toulouse": ("FR", 43.6, 1.4, 8),
    "randstad": ("NL", 52.1, 4.6, 14),
    "madrid": ("ES", 40.4, -3.7, 14),
    "warsaw": ("PL", 52.2, 21.0, 12),
    "krakow": ("PL", 50.1, 19.9, 8),
    "stockholm": ("SE", 59.3, 18.1, 10),
    "milan": ("IT", 45.5, 9.2, 14),
    "rome": ("IT", 41.9, 12.5, 8),
    "london": ("GB", 51.5, -0.1, 16),
}
"""Country, latitude, longitude and number of sites."""
PLACES = {name: (latitude, longitude) for name, (_, latitude, longitude, _) in REGIONS.items()}
KINDS = ("tower", "shop", "plant", "hub")


class SimulatedSites:
    """Answers as the daemon does for members, coordinates and reports."""

    def __init__(self, seed: int = 1) -> None:
        self._random = Random(seed)
        self.rows: list[MemberRow] = []
        self.places: dict[str, tuple[float, ...]] = {}
        for region, (country, latitude, longitude, count) in REGIONS.items():
            for number in range(1, count + 1):
                self._add(country, region, number, (latitude - 52.5, (longitude - 13.4) * 0.6))
        self.admins: dict[bytes, Ed25519PublicKey] = {}
        self.signed: list[Body] = []
        """What admins have signed in the browser."""
        self._challenges: dict[str, Challenges] = {}
        self.release = Release("release", "atoll", "0.2.0", (), (), Rollout(attempt=1))
        self.rows[0] |= {"self": True, "rtt_ms": 0.0, "connection": "", "last_heard_at": None}

    def _add(self, country: str, region: str, number: int, away: tuple[float, float]) -> None:
        name = f"{KINDS[number % 4]}-{region}-{number}"
        site = hashlib.sha256(name.encode()).hexdigest()
        north, east = (1.5 * part + self._random.gauss(0, 0.4) for part in away)
        self.places[site] = (north, east, 0.0, 0.0, self._random.uniform(0.2, 2))
        far = math.hypot(north, east) + 1
        state = self._random.choices(("alive", "dead", "draining", "suspect"), (92, 4, 3, 1))[0]
        is_hidden, hub = KINDS[number % 4] == "shop", f"hub-{region}-3"
        kind = "" if state == "dead" else "direct"
        if kind and is_hidden:
            kind = "reversed" if country == "DE" else "relayed"
        host = f"198.51.100.{len(self.rows) + 1}"
        self.rows.append(
            MemberRow(
                connection=kind,
                via=hub if kind == "relayed" else "",
                hidden=is_hidden,
                homes=[hub, f"hub-{region}-7"] if is_hidden else [],
                address=host if is_hidden else f"{host}:7411",
                endpoint=f"{host}:7411",
                last_heard_at=wall_s() - (3 * 86_400 if state == "dead" else 0),
                site=site,
                name=name,
                region=region,
                tier=("edge", "edge", "regional", "core")[number % 4],
                jurisdiction=country,
                status=state if self.rows else "alive",
                rtt_ms=None if state == "dead" else self._random.uniform(0.8, 1.3) * far,
                load=self._random.random() * 0.7,
                serving=["double:2", "digits:7"][: number % 3],
                unreachable="no request gets there: port 7412 is closed" if name == "shop-paris-5" else "",
                away="its certificate expired 3 days ago" if state == "dead" else "",
                self_=False,
            )
        )

    def briefs(self) -> list[MemberRow]:
        """Every site."""
        return self.rows

    def members(self, only: Sequence[MemberRow] | None = None) -> Sequence[MemberRow]:
        """The brief rows have all keys."""
        return self.rows if only is None else only

    def change_loads(self) -> None:
        """Give every living site another load. Nothing changes by itself, so no test depends on when it looks."""
        for row in self.rows:
            if row["status"] == "alive":
                row["load"] = min(1.0, max(0.0, row["load"] + self._random.gauss(0, 0.03)))

    async def report(self, name: str) -> dict[str, Any]:
        """A site's report after some milliseconds."""
        await asyncio.sleep(0.002)
        row = next(other for other in self.rows if other["name"] == name)
        if row["status"] == "dead":
            raise Unreachable(f"{name} does not answer", why="its state is dead")
        number = int(row["site"][:4], 16)
        return {
            "version": "0.2.0" if number < 150 else "0.1.0",
            "state": "ready",
            "reasons": ["the disk has 2 % left"] if number % 40 == 0 else [],
            "uptime_s": 3600.0 * (number % 900),
            "power_w": 8.0 + number % 50,
            "temperature_c": 38.0 + number % 30,
            "models": [
                {"name": "double", "version": "2", "state": "ready"},
                {"name": "digits", "version": "7", "state": "loading"},
            ],
            "disk": {"free_bytes": 31 << 30, "total_bytes": 64 << 30},
            "hardware": {
                "profile": "jetson-orin",
                "machine": "Jetson AGX Orin",
                "versions": {"kernel": "5.15.148-tegra" if number % 9 else "5.15.136-tegra", "jetson_linux": "36.4.3"},
            },
            "certificate": {"expires_at": 1_799_000_000.0},
        }

    def upgrade(self) -> dict[str, Any]:
        """An upgrade in its last wave, as ``AdminUpgrade.upgrade`` tells it."""
        sites = [
            {
                "name": row["name"],
                "presence": "alive",
                "stage": "passed" if number < 150 else "waiting",
                "is_up": True,
                "gate": "",
            }
            for number, row in enumerate(self.rows)
        ]
        release = {
            "version": self.release.version,
            "is_withdrawn": self.release.is_withdrawn,
            "is_paused": self.release.rollout.is_paused,
            "is_stopped": False,
            "waves_percent": [10, 75, 100],
            "observe_s": 60.0,
            "late": [],
            "waves": [sites[:20], sites[20:150], sites[150:]],
            "here": {"stage": "passed", "reason": "", "waiting": ""},
        }
        return {"version": "0.2.0", "release": release}

    def stamp(self) -> Stamp:
        """The same each time, as nothing is kept."""
        return Stamp(1_798_000_000_000, 0)

    async def submit(self, documents: Sequence[bytes]) -> list[SubmittedDocument]:
        """Take what an admin has signed."""
        for data in documents:
            body = check_document(unpack(Document, data), self.admins)
            self.signed.append(body)
            if isinstance(body, Release):
                self.release = body
        return [SubmittedDocument(kind="release", name="atoll", accepted=True, reason="")] * len(documents)

    async def relay(
        self, name: str, question: str, arguments: bytes = b"{}", proof: AdminProof | None = None
    ) -> dict[str, Any]:
        """Answer an admin, who proves to be one as at a real site."""
        row = next(other for other in self.rows if other["name"] == name)
        site = SiteId(bytes.fromhex(row["site"]))
        challenges = self._challenges.setdefault(name, Challenges(site, name))
        if question == "challenge":
            challenge = self._random.randbytes(CHALLENGE_BYTES)
            challenges.issue(site, challenge, 0.0)
            return {"site": row["site"], "challenge": challenge.hex()}
        challenges.check(site, SiteAsked(question, arguments, proof), self.admins, 1.0)
        if question == "data-flows":
            return self._flows(row)
        if question == "log":
            record = {"at": 1.7e9, "process": "control", "level": "info", "text": f"site {name} is ready"}
            return {"records": [record], "after": ""}
        row["status"] = {"drain": "draining", "undrain": "alive"}[question]
        return {"draining": True, "is_kept": True} if question == "drain" else {"draining": False}

    def _flows(self, row: dict[str, Any]) -> dict[str, Any]:
        if row["status"] == "dead":
            raise Unreachable(f"{row['name']} does not answer", why="its state is dead")
        flow = {
            "kind": "forward",
            "what": "model-1:7",
            "label": [],
            "site": self.rows[0]["name"],
            "jurisdiction": "DE",
            "is_within": True,
            "entries": 1,
            "bytes": 1024,
            "answered": 1,
            "bytes_back": 90,
        }
        return {
            "name": row["name"],
            "jurisdiction": row["jurisdiction"],
            "flows": [flow],
            "refused": [],
            "failed": [],
            "since": 1.7e9 + int(row["site"][:3], 16),
            "bin_s": 60.0,
            "bytes_by_bin": [0] * 47 + [1024],
            "refused_by_bin": [0] * 48,
        }

    def routes(self, reports: SiteReports, admin_key: Path) -> list[web.RouteDef]:
        """What the page asks of these sites."""
        views = SiteViews(self, lambda _: self.places, reports, lambda: PLACES)

        async def holdings(_):
            return web.json_response({"holdings": [LOCAL_MODELS.row("drain", ["digits"])]})

        return [
            web.get("/1/holdings", holdings),
            *upgrades.routes(lambda: Upgrade.read(self.upgrade()), views),
            *sites.routes(views),
            *upgrade_drafts.routes(lambda: self.release),
            *document_signing.routes(self, admin_key),
            *site_questions.routes(self),
        ]
