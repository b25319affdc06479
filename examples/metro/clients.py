"""Simulates the three applications. They keep a record of each request, and at a tower they never retry."""

import itertools
import json
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPResponse
from typing import Any
from urllib.parse import urlsplit

import numpy as np
from local_fleet import Failed, Site
from pictures import Pictures
from records import Record

from agent.client import Client

TIMEOUT_S = 120
BATCH_PICTURES = 32
COUNTRIES = ("France", "Italy", "Japan", "Spain", "Egypt")
OUTCOMES = {HTTPStatus.OK: "completed", HTTPStatus.TOO_MANY_REQUESTS: "limited"}
"""The usage report's word for each status. Any other status ends the run."""


class Clients:
    def __init__(self, tokens: dict[str, str], pictures: Pictures) -> None:
        self.records: list[Record] = []
        self._tokens = tokens
        self._pictures = pictures
        self._stopping = threading.Event()
        self._loops: list[Future[None]] = []

    @contextmanager
    def running(self, tower: Site) -> Iterator[None]:
        """Send requests to the tower in the background. On leaving, wait for those under way."""
        self._stopping.clear()
        with ThreadPoolExecutor() as threads:
            self._loops = [
                threads.submit(self._repeat, self._scan, tower, pause_s=0.2),
                threads.submit(self._repeat, self._chat, tower, pause_s=4),
                threads.submit(self._repeat, self._send_batch, tower, pause_s=0.25),
            ]
            try:
                yield
            finally:
                self._stopping.set()
        self.raise_failure()

    def raise_failure(self) -> None:
        """Raise the error that has ended a client, if there is one."""
        for loop in self._loops:
            if loop.done():
                loop.result()

    def is_available(self, tower: Site, application: str, model: str) -> bool:
        """Ask the tower what a balancer would: whether it can get this application's requests answered."""
        response, _ = self._exchange(tower, application, f"/v2/models/{model}/available")
        return response.status == HTTPStatus.OK

    def scan_on_the_road(self, dead_hub: Site, other_hub: Site) -> int:
        """Read a digit with a client that is set up for the dead hub. The report must have it at the other one."""
        van = Client(url=dead_hub.url, token=self._tokens["scanner"], nearest_of=other_hub.url)
        sent_at = time.monotonic()
        scores = van.ask("digits", self._pictures.pixels[:1])
        record = Record(
            application="scanner",
            model="digits",
            site=other_hub.name,
            served_by=None,
            outcome="completed",
            took_ms=1000 * (time.monotonic() - sent_at),
        )
        self.records.append(record)
        return int(np.argmax(scores))

    def _repeat(self, send: Callable[[Site, int], Record], tower: Site, pause_s: float) -> None:
        for number in itertools.count():
            self.records.append(send(tower, number))
            if self._stopping.wait(pause_s):
                return

    def _scan(self, tower: Site, number: int) -> Record:
        index = number % len(self._pictures.digits)
        record, answer = self._infer(tower, "scanner", self._pictures.pixels[[index]])
        if record.outcome == "completed":
            record.version = answer["model_version"]
            record.is_correct = bool(np.argmax(answer["outputs"][0]["data"]) == self._pictures.digits[index])
        return record

    def _send_batch(self, tower: Site, number: int) -> Record:
        rows = range(number * BATCH_PICTURES, (number + 1) * BATCH_PICTURES)
        record, _ = self._infer(tower, "archive", self._pictures.pixels.take(rows, axis=0, mode="wrap"))
        return record

    def _infer(self, tower: Site, application: str, pixels: np.ndarray) -> tuple[Record, Any]:
        tensor = {"name": "image", "datatype": "FP32", "shape": pixels.shape, "data": pixels.ravel().tolist()}
        return self._post(tower, application, "digits", "/v2/models/digits/infer", {"inputs": [tensor]})

    def _chat(self, tower: Site, number: int) -> Record:
        messages = [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": f"What is the capital of {COUNTRIES[number % len(COUNTRIES)]}?"},
        ]
        request = {"model": "chat", "messages": messages, "max_tokens": 8, "temperature": 0}
        record, answer = self._post(tower, "helpdesk", "chat", "/v1/chat/completions", request)
        if record.outcome == "completed":
            record.text = answer["choices"][0]["message"]["content"]
            record.prompt_tokens = answer["usage"]["prompt_tokens"]
            record.answer_tokens = answer["usage"]["completion_tokens"]
            record.delay_ms = 1000 * answer.get("delay_s", 0)
        return record

    def _post(
        self, tower: Site, application: str, model: str, path: str, request: dict[str, Any]
    ) -> tuple[Record, Any]:
        body = json.dumps(request)
        sent_at = time.monotonic()
        response, answer = self._exchange(tower, application, path, body)
        if response.status not in OUTCOMES:
            raise Failed(f"{application} got status {response.status} at {tower.name}: {answer}")
        fallback = response.getheader("Atoll-Fallback", "").partition(":")[0]
        record = Record(
            application=application,
            model=fallback or model,
            site=tower.name,
            served_by=response.getheader("Atoll-Served-By", ""),
            outcome=OUTCOMES[response.status],
            took_ms=1000 * (time.monotonic() - sent_at),
            is_fallback=bool(fallback),
        )
        return record, answer

    def _exchange(self, site: Site, application: str, path: str, body: str | None = None) -> tuple[HTTPResponse, Any]:
        headers = {"Authorization": f"Bearer {self._tokens[application]}", "Content-Type": "application/json"}
        with closing(HTTPConnection(urlsplit(site.url).netloc, timeout=TIMEOUT_S)) as connection:
            connection.request("POST" if body else "GET", path, body, headers)
            response = connection.getresponse()
            return response, json.load(response)
