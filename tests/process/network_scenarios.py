"""What every site must be able to do, whatever network it stands in."""

import http.client
import json
import time
from contextlib import closing
from itertools import count

from daemon_cluster import ROOT, has_finished, patient, submit_job, wait_for, write_digits
from rounds_faults import view

from tests.unit.workers.small_decoder import language_folder

QUESTION = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [1, 2]}]}
_parts = count()


def with_data(net, name, host, extra="", listen="", **more):
    data = write_digits(net.folder / f"data-{name}", part=next(_parts), samples=200)
    return net.site(name, host, f'[datasets.digits]\npath = "{data}"\n{extra}', listen, **more)


def post(site, path, body, timeout_s=20):
    """The status and the body of the response that an application at this site gets."""
    with closing(http.client.HTTPConnection("127.0.0.1", 8000)) as connection:
        connection.sock = site.machine.new_socket()
        connection.sock.settimeout(patient(timeout_s))
        connection.sock.connect(("127.0.0.1", 8000))
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def member(site, other):
    return next(row for row in site.get("/1/members")["members"] if row["name"] == other.name)


def all_meet(sites):
    names = {site.name for site in sites}
    wait_for(lambda: all(site.alive() >= names for site in sites), 60, "all meet", sites)


def push_doubling(admin, site):
    """Publish a model that only ``site`` serves, under its name."""
    model = str(ROOT / "examples/double.onnx")
    admin.cli("model", "push", model, "--name", site.name, "--sites", site.name, "--no-wait", "--no-check")


def doubles(caller, site, timeout_s=20):
    status, text = post(caller, f"/v2/models/{site.name}/infer", QUESTION, timeout_s)
    assert status == 200, text
    answer = json.loads(text)
    return (answer["parameters"]["served_by"], answer["outputs"][0]["data"]) == (site.name, [2, 4])


def answers(caller, site):
    wait_for(lambda: doubles(caller, site), 30, f"{site.name} answers {caller.name}", [caller, site])


def push_language_model(admin, site):
    folder = admin.folder / "language"
    if not folder.exists():
        language_folder(folder)
    name = f"chat-{site.name}"
    admin.cli("model", "push", str(folder), "--name", name, "--sites", site.name, "--no-wait", "--no-check")


def streamed(caller, site):
    """The pieces of an answer of the language model at ``site``."""
    body = {
        "model": f"chat-{site.name}",
        "messages": [{"role": "user", "content": "Hello"}],
        "max_tokens": 200,
        "logit_bias": {ord("a"): 100},
        "stream": True,
    }
    status, text = post(caller, "/v1/chat/completions", body)
    assert status == 200, text
    *events, end = [line.removeprefix("data: ") for line in text.splitlines() if line]
    assert end == "[DONE]"
    return [json.loads(event)["choices"][0]["delta"].get("content") for event in events]


def streams(caller, site):
    pieces = wait_for(lambda: streamed(caller, site), 60, f"{caller.name} gets a stream", [caller, site])
    assert "".join(filter(None, pieces)) == "a" * 200
    assert len(pieces) > 2


def all_train(sites):
    job = submit_job(sites[0], rounds=2, epochs=1, sites_min=len(sites))
    for site in sites:
        wait_for(lambda site=site: has_finished(view(site, job)), 120, "all are counted", sites)
    return view(sites[0], job)


def is_declared_dead(lost, others):
    lost.lose_power()
    wait_for(lambda: all(member(site, lost)["status"] == "dead" for site in others), 30, f"{lost.name} is dead", others)


def false_alarms(sites, seconds):
    """What the sites log about suspects, deaths and isolation during this time."""
    before = [len(site.log()) for site in sites]
    time.sleep(seconds)
    lines = [(site.name, line) for site, at in zip(sites, before, strict=True) for line in site.log()[at:].splitlines()]
    return [line for line in lines if any(word in line[1] for word in (" is suspect", " is dead", "isolated"))]
