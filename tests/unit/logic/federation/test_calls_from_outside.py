"""The site that holds a job's register decides what a caller abroad gets."""

import struct
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from agent.daemon.core.output_filtering import told_reply
from agent.logic.federation.state.job_register_transitions import Cycle, JobValue, decode, encode_value, evaluation
from agent.wire import mesh_calls as calls
from tests.unit.logic.federation.federated_site import job

HOLDER, NEIGHBOUR, ABROAD, UNKNOWN = (bytes([number]) * 32 for number in range(4))
ACCURACY, BLOB, BALLOT = 0.61873, bytes(32), calls.Ballot(1, b"")
RESULT = evaluation(2, BLOB, (("accuracy", ACCURACY),))
VALUE = JobValue("j", 1, HOLDER, 2, BLOB, BLOB, "failed", None, 0, f"only {ACCURACY}", (), best=RESULT, final=RESULT)
PACKED = encode_value(replace(VALUE, cycle=Cycle(served_metrics=RESULT.metrics)))
READ = calls.ReadReply(BALLOT, PACKED, end=PACKED, committed=PACKED, copy=PACKED)


async def ask(sender, call, reply, me=HOLDER, holders=(HOLDER,)):
    places = {HOLDER: "DE", NEIGHBOUR: "DE", ABROAD: "US"}
    known = {site: SimpleNamespace(claims=SimpleNamespace(jurisdiction=place)) for site, place in places.items()}
    machine = SimpleNamespace(job=job(residency=("DE",)), holders=holders, value=VALUE)
    site = SimpleNamespace(
        me=me,
        identity=known[me],
        identities=SimpleNamespace(get=known.get, groups=()),
        site_jobs=SimpleNamespace(machines={"j": machine}),
    )
    return await told_reply(site, AsyncMock(return_value=reply), sender, call)


@pytest.mark.parametrize(
    ("call", "reply"),
    [
        (calls.Read("j"), READ),
        (calls.Prepare("j", BALLOT), calls.Promise(BALLOT, BALLOT, PACKED)),
        (calls.JobProgressRequest("j"), calls.JobProgressReply(PACKED)),
        (calls.Notice("j", 0, 0, HOLDER), calls.NoticeReply(True, metrics=RESULT.metrics)),
    ],
)
async def test_metrics_reach_only_sites_within_the_residency(call, reply):
    assert await ask(NEIGHBOUR, call, reply) == reply
    assert isinstance(await ask(UNKNOWN, call, reply), calls.Declined)
    sent = calls.REPLIES.pack(await ask(ABROAD, call, reply))
    assert struct.pack(">d", ACCURACY) not in sent
    assert str(ACCURACY).encode() not in sent


async def test_a_site_abroad_follows_the_job_but_does_not_pass_its_value_back():
    told = await ask(ABROAD, calls.Read("j"), READ)
    assert decode(told.end).progress == VALUE.progress
    passed = await ask(NEIGHBOUR, calls.Read("j"), told, me=ABROAD)
    assert passed.end is passed.committed is None


async def test_a_holder_that_has_moved_abroad_can_hand_the_register_over():
    promise = calls.Promise(BALLOT, BALLOT, PACKED)
    assert await ask(ABROAD, calls.Prepare("j", BALLOT), promise, holders=(ABROAD,)) == promise
