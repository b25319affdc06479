"""A core, a hub and two towers on delayed links, and clients that keep asking them for a model."""

import contextlib
import ctypes
import http.client
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
from daemon_cluster import Daemon, make_founder, make_member, running, scratch, start_together, wait_for
from wan_cluster import SETTINGS
from wan_switch import CLONE_NEWNET, WideNetwork

SITES = {"core": ("core", "core"), "hub": ("east", "regional"), "small": ("east", "edge"), "west": ("west", "edge")}
"""Region and tier. The tower ``small`` has no room for any model."""
NEAR_S = 0.006
FAR_S = 0.06
PAUSE_S = 0.1
REQUESTS_MAX = 6000


class Answer(NamedTuple):
    status: int
    site: str
    text: str
    at: float


@contextlib.contextmanager
def four_sites():
    """Yield the running sites by name."""
    with WideNetwork(list(SITES), 1) as network, scratch() as folder:
        trips_s = {pair: NEAR_S if pair == ("hub", "small") else FAR_S for pair in combinations(SITES, 2)}
        network.trips(trips_s, jitter_s=0.001, loss=0.0)
        sites = {}
        for name, (region, tier) in SITES.items():
            settings = SETTINGS.format(network.address("core"))
            if name == "small":
                settings += "[serving]\nsessions_bytes = 1000000\n"
            sites[name] = Daemon(folder, name, settings, host=network.address(name), within=network.within(name))
            if name == "core":
                make_founder(sites[name], tier=tier)
            else:
                make_member(sites["core"], sites[name], region=region, tier=tier)
        with running(*sites.values()):
            start_together(*sites.values())
            yield sites


def write_model(path, value, megabytes=1):
    """Write an ONNX model of about this size that answers ``[value]`` to ``[0]``."""
    weights = np.random.default_rng(value).random(megabytes * 250_000, np.float32)
    weights[0] = value
    model = onnx.parser.parse_model(
        '<ir_version: 9, opset_import: ["" : 17]> lookup (int64[n] x) => (float[n] y) { y = Gather(weights, x) }'
    )
    model.graph.initializer.append(onnx.numpy_helper.from_array(weights, "weights"))
    onnx.save(model, path)
    return str(path)


def call(site, path, body=None, headers=None):
    """Send one request from the site's own network namespace, if it has one."""

    def send():
        if site.space:
            with Path("/run/netns", site.space).open() as space:
                assert ctypes.CDLL(None).setns(space.fileno(), CLONE_NEWNET) == 0
        with contextlib.closing(http.client.HTTPConnection(site.host, 8000, timeout=120)) as connection:
            method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, path, content, {"Content-Type": "application/json", **(headers or {})})
            response = connection.getresponse()
            text = response.read().decode()
            return Answer(response.status, response.headers["Atoll-Served-By"], text, time.monotonic())

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(send).result()


def ask(site, model, headers=None):
    return call(site, f"/v2/models/{model}/ask", [0], headers)


@contextlib.contextmanager
def busy(site, model):
    """Ask up to ten times a second, and never repeat a request; yields the growing list of answers."""
    answers = []
    stop = threading.Event()

    def keep_asking():
        while not stop.is_set() and len(answers) < REQUESTS_MAX:
            next_at = time.monotonic() + PAUSE_S
            answers.append(ask(site, model))
            stop.wait(max(next_at - time.monotonic(), 0))

    with ThreadPoolExecutor(1) as thread:
        asking = thread.submit(keep_asking)
        try:
            yield answers
        finally:
            stop.set()
            asking.result()


def holders(sites, model):
    """The names of the sites that have a model, by their own word."""
    return {site.name for site in sites if any(row["name"] == model for row in site.get("/1/status")["models"])}


def push(sites, file, model, *options):
    """Push at the first site, and wait until all know the model."""
    done = sites[0].cli("model", "push", file, "--name", model, *options)
    for site in sites:
        wait_for(lambda site=site: call(site, f"/v2/models/{model}/ready").status == 200, 30, "it is known", [site])
    return done.stdout
