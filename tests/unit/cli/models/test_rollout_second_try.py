"""A version that is deployed again after it has failed gets a warning."""

from unittest.mock import Mock

import pytest

from agent.cli.models import rollout
from agent.wire.catalog_documents import Deployment, Rollout


def deploy(version, previous):
    return Deployment("m", version, (), rollout=Rollout(previous))


@pytest.mark.parametrize(("version", "is_warned"), [("1", False), ("2", True), ("4", False)])
def test_only_the_version_that_never_passed_is_named(monkeypatch, capsys, version, is_warned):
    history = [deploy("3", "1"), deploy("2", "1"), deploy("1", "")]
    monkeypatch.setattr(rollout, "unpack_body", lambda body: body)
    client = Mock(get=Mock(return_value={"history": [{"body": body} for body in history]}))
    rollout._warn_of_second_try(client, deploy(version, "3"), history[0])
    assert (f"m:{version} did not pass" in capsys.readouterr().err) is is_warned
