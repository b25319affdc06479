"""What a push says about conditions that cannot be measured."""

from types import SimpleNamespace

import pytest

from agent.cli.models.unmeasured_conditions import warn_of_unmeasured
from agent.wire.catalog_documents import Deployment, Rollout


@pytest.mark.parametrize("requests", [7, 100])
def test_a_ratio_needs_enough_requests_to_the_previous_version(capsys, requests):
    answers = {
        "/1/rollouts": {"rollouts": [{"established": "1"}]},
        "/1/rollouts/baseline": {"requests": requests, "is_complete": True},
    }
    client = SimpleNamespace(get=lambda path, **_: answers[path])
    warn_of_unmeasured(client, [Deployment("m", "2", (), rollout=Rollout("1", p99_ratio_max=1.5))])
    assert (f"m:1 had at most {requests} of the 100" in capsys.readouterr().err) == (requests < 100)
