"""``agent.cli.models.remove``: a wrong version goes, and the one before it answers again."""

from dataclasses import replace

import pytest

from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Deployment, ModelVersion, Rollout

OLD, NEW = (ModelVersion("m", v, Digest(bytes([int(v)]) * 32), 1, "onnx", ()) for v in "12")
BAD = Deployment("m", "2", ("berlin",))


@pytest.fixture
def remove(atoll, canned, founded, admin_of, monkeypatch):
    admin_of(founded)
    canned.model_states = [("refused", "it is cut off")]
    monkeypatch.setattr("agent.cli.models.remove.READY_S_MAX", 0.0)
    return lambda *more: atoll("model", "remove", "m:2", "--config", founded, *more)


def test_the_deployment_goes_back_to_the_version_before_as_it_was(remove, canned, monkeypatch):
    former = Deployment("m", "1", (), ("edge",))
    canned.known = [OLD, NEW, BAD, former]
    canned.model_states = [("refused", ""), ("fetching", ""), ("ready", "")]
    monkeypatch.setattr("agent.cli.models.remove.READY_S_MAX", 9.0)
    found = remove()
    assert found.code == 0, found.err
    assert canned.bodies == [former, replace(NEW, is_retired=True)]
    assert "version 1 now serves requests for m" in found.out


def test_without_a_version_before_the_deployment_is_withdrawn(remove, canned):
    canned.known = [replace(OLD, is_retired=True), NEW, BAD, Deployment("m", "1", ())]
    assert remove().code == 0
    assert canned.bodies == [replace(BAD, is_active=False), replace(NEW, is_retired=True)]


def test_the_last_version_that_serves_wants_a_yes(remove, canned):
    canned.known = [NEW, BAD]
    canned.model_states = [("ready", "")]
    found = remove()
    assert found.code == 1
    assert "berlin would lose m" in found.err
    assert canned.bodies == []
    assert remove("--yes").code == 0


def test_a_version_that_is_only_to_be_replaced_stays(remove, canned):

    waves = Deployment("m", "3", (), rollout=Rollout("2", 7))
    canned.known = [OLD, NEW, waves]
    found = remove()
    assert found.code == 1
    assert "until the rollout of its successor is complete" in found.err


def test_what_answers_is_said_once_it_does(remove, canned):
    canned.known = [OLD, NEW, BAD, Deployment("m", "1", ())]
    canned.model_states = [("refused", ""), ("fetching", "")]
    assert "version 1 takes its place once a site has it ready" in remove().out
