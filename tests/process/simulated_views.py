"""Models, some jobs and an audit log for the simulated sites, with markup in their texts."""

import base64
from collections import Counter
from random import Random
from typing import Any

import orjson
from aiohttp import web

from agent.daemon.api.json_bodies import answer
from agent.daemon.api.site_listing import in_short
from agent.daemon.models.recent_requests import SAMPLE_S, SAMPLES
from agent.features.web_ui.daemon.page import commands, models
from agent.foundation.ids import JobId
from agent.wire.answers.waves import WaveSite
from agent.wire.catalog_documents import Body, Job
from agent.wire.documents.kinds import BODIES

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"
"""Stays text everywhere."""
LABELS = {"DE": ([], ["EU"], ["DE", "FR"]), "FR": ([], ["EU"], ["DE", "FR"]), "GB": ([],)}
"""Those that allow a country; the others are in the EU."""
WAVES = [{"passed": 2}, {"passed": 4, "trying": 6}, {"waiting": 40}]
CHECKS = [
    {"condition": "error_rate_max", "result": "passed", "sites": 2, "why": ""},
    {"condition": "p99_ms_max", "result": "not_measured", "sites": 0, "why": "it takes 100 requests at one site"},
]
TERMS = {
    "previous": "6",
    "is_paused": False,
    "observe_s": 600.0,
    "error_rate_max": 0.01,
    "p99_ms_max": 250.0,
    "p99_ratio_max": 0.0,
    "accuracy_min": 0.0,
    "holdout": "",
    "requests_min": 0,
}


def _encoded(body: Body) -> str:
    return base64.b64encode(BODIES.pack(body)).decode()


class SimulatedViews:
    """Answers as the daemon does."""

    def __init__(self, sites: list[dict[str, Any]], seed: int = 1) -> None:
        self._random = Random(seed)
        self._here = sites[0]
        self._sites = sorted(sites, key=lambda site: (site["jurisdiction"], site["region"], site["name"]))
        self.shapes: list[list[int]] = []
        """Shapes of the tensors that models were asked with."""
        self.commands: list[list[str]] = []
        """The arguments of those that the page has run."""
        self.has_rollouts = True
        self.is_held = False
        self.minute = 0
        """Figures of requests change with it."""
        self._versions: list[dict[str, Any]] = []
        self.add_models(12)

    def add_models(self, count: int) -> None:
        """Have so many in all."""
        self._versions += [self._version(number) for number in range(len(self._versions), count)]

    def _version(self, number: int) -> dict[str, Any]:
        share = self._random.choice((0.01, 0.05, 0.3, 0.95))
        weights = (share, 1 - share, 0.01 * share, 0.02 * share)
        letters = self._random.choices("r.xl", weights, k=len(self._sites))
        return {
            "name": f"model-{number}" if number else MARKUP,
            "version": "7",
            "kind": self._random.choice(("onnx", "onnx", "code", "language")),
            "bytes": 10**6 * number,
            "residency": [],
            "is_default": True,
            "is_retired": False,
            "sites": "".join(letters),
        }

    # --- as ``ModelViews`` -----------------------------------------------------------------------
    def models(self, find: str) -> dict[str, Any]:
        rollout = {
            "model": "model-1",
            "version": "7",
            "previous": "6",
            "established": "6",
            "is_stopped": False,
            "is_paused": False,
            "waves": WAVES,
        }
        return {
            "sites": [
                {**{key: site[key] for key in ("name", "region", "jurisdiction")}, "is_alive": True}
                for site in self._sites
            ],
            "models": [version for version in self._versions if find in version["name"]],
            "unit": "site",
            "site_count": len(self._sites),
            "left_out": 0,
            "rollouts": [rollout],
        }

    async def requests(self) -> dict[str, Any]:
        figures = {
            f"{version['name']}:7": {
                "requests": 9000 - 8 * n + 300 * self.minute,
                "per_s": (9000 - 8 * n) / 300 + self.minute,
                "errors": n % 7,
                "p99_ms": 20.0 + n % 30,
            }
            for n, version in enumerate(self._versions)
        }
        return {"silent": [], "models": figures}

    async def model(self, name: str, _find: str) -> dict[str, Any]:
        version = next(known for known in self._versions if known["name"] == name)
        places = [
            {
                "name": site["name"],
                "state": "ready" if letter == "r" else "refused",
                "reason": "" if letter == "r" else f"the file is broken: {MARKUP}",
                "service_us": 900,
                "is_silent": False,
                "figures": self._figures(site["name"]),
            }
            for site, letter in zip(self._sites, version["sites"], strict=True)
            if letter in "rx"
        ]
        sites = [
            {
                "name": f"tower-{n}",
                "presence": "alive",
                "stage": stage,
                "requests": 50,
                "errors": 0,
                "p99_ms": 21.0,
                "gate": "",
            }
            for n, stage in enumerate(("passed", "trying", "waiting"))
        ]
        rollout = {
            "model": name,
            "version": "7",
            "previous": "6",
            "established": "6",
            "is_stopped": False,
            "is_held": self.is_held,
            "checks": CHECKS,
            "terms": TERMS,
            "waves": [sites[:2], sites[2:]],
            "counts": in_short([[*map(WaveSite.read, wave)] for wave in (sites[:2], sites[2:])]),
            "late": [],
            "late_count": 0,
            "here": {"stage": "passed", "reason": "", "waiting": ""},
        }
        return {
            "sample_s": SAMPLE_S,
            "placement": None,
            "rollout": rollout if self.has_rollouts else None,
            "versions": [
                {
                    **version,
                    "source": MARKUP,
                    "deployed": True,
                    "sites": places,
                    "states": Counter(place["state"] for place in places),
                }
            ],
        }

    def _figures(self, site: str) -> dict[str, Any]:
        made = Random(f"{site} {self.minute}")
        asked = [made.randrange(50) for _ in range(SAMPLES)]
        return {
            "requests": sum(asked),
            "per_s": sum(asked[-6:]) / 60,
            "errors": asked[0] // 9,
            "p99_ms": 25.0,
            "requests_by_sample": asked,
            "p99_ms_by_sample": [made.uniform(10, 25) if count else None for count in asked],
        }

    # --- trials, training and data flows ---------------------------------------------------------
    gpus: tuple[dict[str, object], ...] = ()

    async def _downloads(self, _: web.Request) -> web.Response:
        return web.json_response({"downloads": [], "silent": [], "not_asked": 0})

    async def _gpus(self, _: web.Request) -> web.Response:
        return web.json_response({"gpus": self.gpus})

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/1/gpus", self._gpus),
            web.get("/1/downloads", self._downloads),
            *models.routes(self),
            web.get("/data/model/inputs", self._inputs),
            web.post("/data/model/ask", self._ask),
            web.get("/data/model/examples", self._examples),
            web.post("/commands", self._command),
            web.get("/1/jobs", self._jobs),
            web.get("/data/job", self._job),
            web.get("/1/audit/flows", self._flows),
            web.post("/data/job/cancel", self._cancel),
        ]

    async def _cancel(self, request: web.Request) -> web.Response:
        cancelled = Job(
            JobId((await request.json())["job"]),
            "mnist-cnn",
            "digits",
            (),
            60,
            1,
            8,
            0.1,
            1,
            1,
            60.0,
            "",
            (),
            is_cancelled=True,
        )
        return answer({"bodies": [_encoded(cancelled)]})

    async def _inputs(self, _: web.Request) -> web.Response:
        digits = {"name": "image", "datatype": "FP32", "shape": [-1, 1, 28, 28]}
        outputs = [{"name": "digit", "datatype": "FP32", "shape": [-1, 10]}]
        return answer({"name": "m", "platform": "onnx_onnxv1", "inputs": [digits], "outputs": outputs})

    async def _examples(self, _: web.Request) -> web.Response:
        example = {"title": "", "curl": MARKUP, "python": MARKUP, "files": []}
        return answer({"examples": [example], "token_variable": "", "is_local": False})

    async def _command(self, request: web.Request) -> web.Response:
        self.commands.append(commands.arguments_of(await request.json()))
        return web.Response(body=b'{"code": 0}\n', content_type="application/x-ndjson")

    async def _ask(self, request: web.Request) -> web.Response:
        """Tells the mean of the image."""
        body, length = await request.read(), int(request.headers["Inference-Header-Content-Length"])
        (given,) = orjson.loads(body[:length])["inputs"]
        values = memoryview(body)[length:].cast("f")
        self.shapes.append(given["shape"])
        output = {"name": "digit", "shape": [1, 2], "data": [sum(values) / len(values), 0.25]}
        return web.json_response({"outputs": [output]}, headers={"Atoll-Served-By": "tower-berlin-4"})

    def _brief(self, number: int) -> dict[str, Any]:
        return {
            "id": f"digits-{number:08x}",
            "recipe": "mnist-cnn",
            "dataset": "digits",
            "round": 60 if number else 42,
            "state": "finished" if number else "running",
            "rounds": 60,
            "reason": "" if number else f"waiting for {MARKUP}",
            "aggregator": self._sites[number % len(self._sites)]["name"],
            "metrics": {"accuracy": 0.93, "loss": 0.21},
            "mean_over_sites": ["loss"],
            "trained": None,
            "left_s": None if number else 900.0,
        }

    async def _jobs(self, _: web.Request) -> web.Response:
        return answer({"jobs": [self._brief(number) for number in range(30)]})

    async def _job(self, request: web.Request) -> web.Response:
        number = int(request.query["job"].rpartition("-")[2], 16)
        brief, made = self._brief(number), Random(number)
        skill = {site["name"]: made.uniform(0.1, 0.2) for site in self._sites[:40]}
        done = []
        for round_ in range(1, brief["round"] + 1):
            counted = [
                {
                    "site": "",
                    "name": name,
                    "samples": 600,
                    "update": "",
                    "loss": part,
                    "accuracy": 1 - part - 0.7 / (round_ + 1) + made.uniform(-0.01, 0.01),
                }
                for name, part in skill.items()
                if made.random() < 0.9
            ]
            metrics = {"accuracy": 0.85 - 0.7 / (round_ + 2), "loss": 2 / (round_ + 1)}
            left = [{"site": "", "name": site["name"], "reason": "late"} for site in self._sites[40:42]]
            done.append({"round": round_, "counted": counted, "left_out": left, "metrics": metrics})
        return answer(
            {
                **brief,
                "committee": [site["name"] for site in self._sites[:3]],
                "waiting_for": brief["reason"],
                "participants": [
                    {"name": name, "state": "fetched" if n % 20 else "training", "reason": ""}
                    for n, name in enumerate(skill)
                ],
                "rounds_done": done,
                "final": {"metrics": brief["metrics"], "held_out": 2000},
                "best": None,
                "published": f"digits:{brief['id']}",
                "final_sites": [],
                "privacy": {"secure_sum": False, "epsilon": 0.0, "protection": "none", "sites": []},
                "warnings": [{"name": name, "text": f"reads column {MARKUP}"} for name in ("a", "b")] * (not number),
            }
        )

    async def _flows(self, request: web.Request) -> web.Response:
        made = Random(2)
        flows = [
            {
                "kind": made.choice(("forward", "forward", "blob")),
                "what": f"model-{n % 9}:7",
                "label": ["FR"] if n == 5 else made.choice(LABELS.get(site["jurisdiction"], ([], ["EU"]))),
                "site": site["name"],
                "jurisdiction": site["jurisdiction"],
                "is_within": n != 5,
                "entries": made.randrange(1, 900),
                "bytes": int(10 ** made.uniform(3, 7)),
                "answered": 1,
                "bytes_back": 900,
            }
            for n, site in enumerate(self._sites)
            if request.query.get("site", "") in ("", site["name"])
        ]
        way = {
            "kind": "forward",
            "label": ["EU"],
            "relay": "hub-paris-3",
            "relay_jurisdiction": "FR",
            "sender": self._here["name"],
            "sender_jurisdiction": "DE",
            "name": "shop-paris-1",
            "jurisdiction": "FR",
            "entries": 40,
            "bytes": 3 << 20,
            "unmeasured": 0,
        }
        carried = way | {
            "kind": "carried",
            "label": [],
            "relay": self._here["name"],
            "relay_jurisdiction": "DE",
            "sender": "shop-berlin-5",
            "entries": 2,
            "bytes": 5 << 30,
            "unmeasured": 1,
        }
        refused = {
            "what": "model-3:7",
            "who": MARKUP,
            "why": "only in DE, the site is in FR",
            "count": 12,
            "last_at": 1.7e9,
        }
        return answer(
            {
                "site": "",
                "name": self._here["name"],
                "jurisdiction": "DE",
                "since": 1.7e9,
                "until": None,
                "flows": flows,
                "refused": [refused],
                "failed": [],
                "relayed": [way, carried],
                "bin_s": 1800.0,
                "bytes_by_bin": [made.randrange(10**7) for _ in range(48)],
                "refused_by_bin": [n // 20 * (n % 5 == 0) for n in range(48)],
            }
        )
