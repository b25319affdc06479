"""The applications at one site. They go on through all faults, and remember what they were told."""

import json
import threading
from contextlib import suppress
from http.client import HTTPException
from itertools import count

import year_checks as checks
from year_fleet import YearSite
from year_machines import on
from year_violations import Violations

from agent.foundation.errors import AtollError

PAUSE_S = 1.0


def tensor(name: str, *values: int) -> dict:
    return {"name": name, "datatype": "FP32", "shape": [1, 2], "data": values}


def infer(site: YearSite, model: str, token: str, number: int = 2, headers=()) -> tuple[int, dict]:
    return site.ask(f"/v2/models/{model}/infer", token, {"inputs": [tensor("x", 1, number)]}, headers)


class Applications:
    """A caller of models; with a broker also a sensor, a reader of server-sent events and a subscriber of the sink."""

    def __init__(self, site: YearSite, token: str, violations: Violations) -> None:
        self._site, self._token, self._violations = site, token, violations
        self.answers = 0
        self.forwarded: list[str] = []
        """Ids of the requests that another site has answered."""
        self.heard: list[dict] = []
        self.looks: list[tuple[str, list[str]]] = []
        """See ``year_checks.blind_stream``."""
        self._numbers, self._ended = count(1), threading.Event()
        tasks = [self._call]
        if site.broker:
            with on(site.machine):
                self.sink = site.broker.subscribe("events")
            tasks += [self._measure, self._listen, self._look]
        self._threads = [threading.Thread(target=self._repeat, args=[task]) for task in tasks]
        for thread in self._threads:
            thread.start()

    def close(self) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()

    def stored_events(self, after: int, until: int) -> list[dict]:
        """Return what a reader gets that resumes after an id."""
        found = []
        for event in self._events(after):
            if event is None or event["id"] > until:
                break
            found.append(event)
            if event["id"] == until:
                break
        return found

    def _repeat(self, task) -> None:
        while not self._ended.wait(PAUSE_S):
            # A site that is down causes the suppressed errors.
            with self._violations.collecting(f"an application at {self._site.name}"), suppress(OSError, HTTPException):
                task()

    def _call(self) -> None:
        for model in ("scale", "far"):
            number = next(self._numbers)
            request = f"{self._site.name}-{number}"
            status, answer = infer(self._site, model, self._token, number, {"Atoll-Request-Id": request})
            if status == 200:
                self.answers += 1
                self._violations.add(f"answer to {request}", checks.wrong_answer(model, number, answer))
                if answer["parameters"]["served_by"] != self._site.name:
                    self.forwarded.append(request)

    def _measure(self) -> None:
        with on(self._site.machine):
            self._site.broker.publish("pump", json.dumps({"one": 1, "number": next(self._numbers)}))

    def _look(self) -> None:
        """A version is usable if the stream has used it, it is not retired, and the site has its file."""
        site, used = self._site, {event["version"] for event in self.heard}
        try:
            models, streams = site.get("/1/models")["models"], site.get("/1/streams")["streams"]
        except AtollError:  # the site is down
            models = streams = []
        usable = [
            model["version"]
            for model in models
            if model["name"] == "scale" and model["version"] in used and not model["is_retired"]
            if any(site.state_dir.glob(f"blobs/**/{model['digest']}"))
        ]
        is_starting = site.workers_killed or not any(stream["analysed"] for stream in streams)
        complaint = "".join(stream["problem"] for stream in streams if "cannot use its model" in stream["problem"])
        self.looks.append(("" if is_starting else complaint, usable))
        self._violations.add(f"the stream of {site.name}", checks.blind_stream(self.looks))

    def _listen(self) -> None:
        for event in self._events(self.heard[-1]["id"] if self.heard else 0):
            if self._ended.is_set():
                return
            if event:
                self.heard.append(event)

    def _events(self, after: int):
        """Yield events, and None whenever the site says that it has no more."""
        with self._site.response(f"/v2/streams/pump/events?after={after}", self._token) as response:
            if response.status != 200:
                raise HTTPException(response.status)
            for line in response:
                if line.startswith(b'data: {"id"') and line.endswith(b"\n"):
                    yield json.loads(line.removeprefix(b"data: "))
                elif line.startswith(b":"):
                    yield None
