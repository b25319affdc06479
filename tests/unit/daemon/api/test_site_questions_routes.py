"""Questions to other sites over the admin socket."""

import asyncio
import json
import socket

import pytest

from agent.cli.shared.client import AdminClient
from agent.daemon.api.http_server import AdminServer
from agent.daemon.api.site_questions import ASKED_AT_ONCE_MAX, _arguments, _proof, routes
from agent.foundation.errors import TooOld, Unreachable, UsageError
from agent.foundation.fleet_answers import FleetAnswers
from agent.wire.mesh_calls import AdminProof
from agent.wire.questions import REPORT

PROOF = {"author": "aa" * 32, "challenge": "bb" * 16, "signature": "cc" * 64}


def test_signed_arguments_stay_as_they_are():
    assert _arguments('{"lines":  5}') == b'{"lines":  5}'
    assert _arguments({"lines": 5}) == b'{"lines":5}'
    assert _proof(PROOF) == AdminProof(b"\xaa" * 32, b"\xbb" * 16, b"\xcc" * 64)


@pytest.mark.parametrize(
    "given", [7, "x", {}, {**PROOF, "author": "aa"}, {**PROOF, "signature": "zz"}, {**PROOF, "challenge": 5}]
)
def test_a_wrong_proof_is_told(given):
    with pytest.raises(UsageError, match="proof: expected"):
        _proof(given)


def test_long_arguments_are_refused():
    with pytest.raises(UsageError, match="at most"):
        _arguments("x" * 20_000)


class Sites:
    """Sites whose names say how they answer."""

    def __init__(self):
        self.asked, self.hangs, self.go_on = [], asyncio.Event(), asyncio.Event()

    async def relay(self, name, question, *_):
        self.asked.append(name)
        if name.startswith("hangs"):
            self.hangs.set()
            await self.go_on.wait()
        if name == "older":
            raise TooOld("older cannot answer that", why="its version", mend="upgrade")
        if name == "deep":
            return json.loads('{"a":' * 300 + "1" + "}" * 300)
        return {"name": name, "question": question, "text": "x" * (1 << 20) * (name == "long")}


@pytest.fixture
async def served(tmp_path):
    sites, path = Sites(), tmp_path / "a.sock"
    sites.path, sites.client = path, AdminClient(path)
    sites.server = await AdminServer.start(path, routes(sites))
    yield sites
    await sites.server.close()


async def test_each_site_has_its_answer_or_its_failure(served):
    names = ["older", "paris", "deep", "long", "paris"]
    found = await asyncio.to_thread(served.client.ask_fleet, names, REPORT, {})
    assert (list(found.answers), list(found.failures)) == (["paris", "long"], ["older", "deep"])
    assert served.asked == names[:-1]
    assert found.answers["paris"] == {"name": "paris", "question": "report", "text": ""}
    assert len(found.answers["long"]["text"]) == 1 << 20
    assert type(found.failures["older"]) is TooOld
    assert (found.failures["older"].why, found.failures["older"].mend) == ("its version", "upgrade")
    assert "cannot read its response" in found.failures["deep"].what
    assert await asyncio.to_thread(served.client.ask_fleet, [], REPORT, {}) == FleetAnswers()


@pytest.mark.parametrize(
    ("body", "told"),
    [
        ({}, "sites: expected"),
        ({"sites": "paris"}, "sites: expected"),
        ({"sites": [[]]}, "sites: expected"),
        ({"sites": ["a/b"]}, "sites: expected"),
        ({"sites": ["a"] * 20_001}, "at most 20,000"),
        ({"sites": ["a"], "proofs": []}, "proofs: expected"),
        ({"sites": ["a"], "proofs": {"a": 7}}, "proof: expected"),
    ],
)
async def test_a_wrong_request_asks_no_site(served, body, told):
    with pytest.raises(UsageError, match=told):
        await asyncio.to_thread(served.client.post, "/1/questions/report", body)
    assert served.asked == []


async def test_answers_that_a_stop_cuts_off_are_an_error(served):
    asking = asyncio.create_task(asyncio.to_thread(served.client.ask_fleet, ["paris", "hangs"], REPORT, {}))
    await served.hangs.wait()
    closing = asyncio.create_task(served.server.close())
    with pytest.raises(Unreachable, match="no agent responds"):
        await asking
    await closing


async def test_no_more_sites_are_asked_for_a_reader_that_is_gone(served, caplog):
    body = json.dumps({"sites": [f"hangs-{number}" for number in range(100)]})
    head = f"POST /1/questions/report HTTP/1.1\r\nHost: a\r\nContent-Length: {len(body)}\r\n\r\n"
    with socket.socket(socket.AF_UNIX) as reader:
        reader.connect(str(served.path))
        reader.sendall(f"{head}{body}".encode())
        await served.hangs.wait()
    served.go_on.set()
    await asyncio.sleep(0.1)
    assert len(served.asked) <= 2 * ASKED_AT_ONCE_MAX
    assert not caplog.records
