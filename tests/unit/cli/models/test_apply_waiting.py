"""What ``atoll apply --wait`` does with rollouts that do not end by themselves."""

from base64 import b64encode
from unittest.mock import Mock

import pytest

from agent.cli.models import absent_sites, apply_waiting
from agent.cli.models.push_waiting import WaitTimeouts
from agent.cli.parser import parse
from agent.cli.shared.caller import Caller
from agent.cli.shared.catalog_document_submission import unpack_body
from agent.cli.shared.reporting import CommandReporter
from agent.foundation.errors import AtollError, Unreachable, UsageError
from agent.wire.catalog_documents import Deployment, ModelVersion, Rollout
from agent.wire.documents.kinds import BODIES

UNMEASURED = {"condition": "error_rate_max", "result": "not_measured", "sites": 0, "is_required": True, "why": ""}
RUNNING = {
    "version": "2",
    "previous": "1",
    "established": "1",
    "is_stopped": False,
    "terms": {"is_paused": False},
    "waves": [[{"name": "shop", "stage": "trying", "gate": ""}]],
    "checks": [UNMEASURED],
}


def wait(row, replicas=0, **terms):
    deployment = Deployment("m", "2", (), replicas=replicas, rollout=Rollout("1", **terms))
    wait_at(site_with([deployment], rollouts=[RUNNING | row]), ["m"])


def site_with(deployments, state="ready", rollouts=()):
    """A client of the site "shop", where each of the deployments has this state. Another site is off."""
    versions = [ModelVersion(body.model, body.version, bytes(32), 1, "onnx", ()) for body in deployments]
    places = [{"name": "shop", "state": state, "reason": "it is damaged"}, {"name": "off", "state": "waiting"}]
    listed = {"digest": bytes(32).hex(), "sites": places}
    answers = {
        "documents": [{"body": b64encode(BODIES.pack(body)).decode()} for body in (*deployments, *versions)],
        "members": [{"name": "shop", "site": "ab", "status": "alive"}],
        "models": [listed | {"name": body.model, "version": body.version} for body in deployments],
        "rollouts": [*rollouts],
        "reason": "it is damaged",
    }

    def plan(_, asked):
        return {"plans": [{"model": unpack_body(body).model, "expected": ["shop"]} for body in asked["bodies"]]}

    return Mock(get=Mock(return_value=answers), post=Mock(side_effect=plan))


def wait_at(client, models):
    caller = Caller(lambda: client, Mock(), CommandReporter(is_json=False))
    apply_waiting.wait_for_deployments(caller, models, WaitTimeouts(0, allows_paused=False, advice=""))


def test_served_models_need_no_requests_of_their_own(capsys):
    models = [f"m{number}" for number in range(200)]
    client = site_with([Deployment(model, "2", ()) for model in models])
    wait_at(client, models)
    assert "".join(capsys.readouterr()).count("is ready: shop") == len(models)
    assert client.get.call_count + client.post.call_count < len(models)


def test_waiting_fails_if_a_site_refuses_the_version():
    with pytest.raises(AtollError, match="shop refuses m:2"):
        wait_at(site_with([Deployment("m", "2", ())], state="refused"), ["m"])


def test_a_timeout_names_the_condition_that_the_rollout_waits_for():
    with pytest.raises(AtollError, match="has not ended in time") as raised:
        wait({})
    assert raised.value.why == "error_rate_max: not measured"


@pytest.mark.parametrize(
    ("row", "terms", "reason"),
    [
        ({}, {"is_paused": True}, "its rollout is paused"),
        ({"terms": {"is_paused": True}}, {}, "its rollout was paused"),
        ({}, {"better_on": "patients"}, "each site compares it"),
        ({"version": "job-7"}, {}, "a job's version job-7"),
    ],
)
def test_a_rollout_that_is_up_to_others_is_named_and_not_awaited(capsys, row, terms, reason):
    wait(row, **terms)
    assert f"not waiting for m:2: {reason}" in capsys.readouterr().err


def test_waiting_fails_if_fewer_sites_live_than_the_deployment_has_replicas():
    wait({"established": "2"}, replicas=1)
    with pytest.raises(AtollError, match="too few living sites may serve m"):
        wait({"established": "2"}, replicas=2)


def test_a_failed_rollout_fails_even_if_it_is_paused():
    with pytest.raises(AtollError, match="has failed"):
        wait({"is_stopped": True}, is_paused=True)


def test_waiting_outlasts_a_restart_of_the_site_and_a_timeout_says_that_the_file_was_applied(monkeypatch):
    down = Unreachable("no site of this login responds")
    monkeypatch.setattr(apply_waiting, "POLL_S", 0.0)
    monkeypatch.setattr(apply_waiting, "_wait_for_model", Mock(side_effect=[down, False, True, down]))
    caller = Caller(Mock(), Mock(), CommandReporter(is_json=False))
    apply_waiting.wait_for_deployments(caller, ["m"], WaitTimeouts(60, allows_paused=False, advice=""))
    with pytest.raises(Unreachable, match="the file was applied"):
        apply_waiting.wait_for_deployments(caller, ["m"], WaitTimeouts(0, allows_paused=False, advice=""))


def test_a_timeout_without_wait_is_refused():
    with pytest.raises(UsageError, match="without --wait"):
        apply_waiting.read_patience(parse(["apply", "fleet.toml", "--timeout", "1m"]))


def test_a_site_that_is_behind_signs_no_rollout_again_whose_version_the_sites_or_a_job_choose(monkeypatch):
    monkeypatch.setattr(absent_sites, "check_can_publish", lambda *_: Mock(publisher=None))
    versions = {"ended": "2", "compared": "2", "trained": "job-7"}
    rows = [{"model": model, "version": version, "established": version} for model, version in versions.items()]
    caller = Mock(client=Mock(get=Mock(return_value={"rollouts": rows})))
    unchanged = [
        Deployment(model, "2", (), rollout=Rollout("1", better_on="rows" * (model == "compared"))) for model in versions
    ]
    (signed,) = absent_sites.list_to_sign_again(caller, unchanged)
    assert (signed.model, signed.rollout.previous) == ("ended", "")
