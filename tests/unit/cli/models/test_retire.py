"""``agent.cli.models.retire``: versions that nobody will want again."""

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from agent.foundation.ids import Digest
from agent.wire.catalog_documents import Deployment, ModelVersion, Rollout

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite, Outcome

Run = Callable[..., "Outcome"]
VERSION = ModelVersion("m", "1", Digest(bytes(32)), 1, "onnx", ("DE",), "m.onnx")


@pytest.fixture
def run(atoll: "Atoll", canned: "CannedSite", founded: Path, admin_of: Callable[[Path], None]) -> Run:
    admin_of(founded)
    canned.known = [VERSION]
    return lambda *words: atoll(*words, "--config", founded)


def test_a_version_is_retired_with_an_admins_key(run: Run, canned: "CannedSite") -> None:
    found = run("model", "retire", "m:1")
    assert found.code == 0
    assert "m:1 is retired" in found.out
    assert canned.bodies == [replace(VERSION, is_retired=True)]
    canned.known = [*canned.bodies]
    assert "retired already" in run("model", "retire", "m:1").out
    assert json.loads(run("model", "retire", "m:1", "--json").out)["is_retired"]
    assert len(canned.bodies) == 1


@pytest.mark.parametrize(
    ("deployment", "said"),
    [
        (Deployment("m", "1", ()), "atoll: m:1 is deployed\n"),
        (
            Deployment("m", "2", (), rollout=Rollout("1", 7)),
            "m:1 is deployed until the rollout of its successor is complete",
        ),
    ],
)
def test_what_is_deployed_is_not_retired(run: Run, canned: "CannedSite", deployment: Deployment, said: str) -> None:
    canned.known = [VERSION, deployment]
    found = run("model", "retire", "m:1")
    assert found.code == 1
    assert said in found.err
    assert canned.bodies == []
    canned.known = [VERSION, replace(deployment, is_active=False)]
    assert run("model", "retire", "m:1").code == 0


def test_what_there_is_not_is_not_retired(run: Run) -> None:
    found = run("model", "retire", "m:9")
    assert found.code == 1
    assert "there is no model m:9" in found.err
    assert run("model", "retire", "m").code == 2


def test_a_version_that_a_job_has_made_can_be_retired_if_it_is_not_the_one_that_answers(
    run: Run, canned: "CannedSite"
) -> None:
    canned.known, canned.bodies = [], [VERSION]  # as ``models`` tells it, without a document
    found = run("model", "retire", "m:1")
    assert found.code == 1
    assert "m:1 is the default version of m" in found.err


def test_a_deployment_of_a_retired_version_is_refused(run: Run, canned: "CannedSite", tmp_path: Path) -> None:
    canned.known = [replace(VERSION, is_retired=True)]
    file = tmp_path / "catalog.toml"
    file.write_text('[deployment.m]\nversion = "1"\n')
    found = run("apply", file)
    assert found.code == 1
    assert "m:1, which is retired" in found.err
    assert canned.bodies == []
