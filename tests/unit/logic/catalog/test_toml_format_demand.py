"""Deployments that follow demand, in catalog files."""

import pytest

from agent.foundation.errors import ConfigError
from agent.logic.catalog.toml_format import read, write

HEAD = '[deployment.m]\nversion = "1"\n'


@pytest.mark.parametrize(
    ("keys", "replicas"),
    [
        ("replicas_max = 5\n", 1),
        ("replicas_min = 0\nreplicas_max = 5\nidle_s = 60.0\n", 1),
        ("replicas_min = 3\nreplicas_max = 3\n", 3),
    ],
)
def test_it_is_written_as_it_was_read_and_older_sites_see_fixed_replicas(keys, replicas):
    (deployment,) = read(HEAD + keys, "fleet.toml").values()
    assert deployment.replicas == replicas
    assert write(deployment) == HEAD + keys


@pytest.mark.parametrize(
    ("keys", "why"),
    [
        ("replicas_min = 1", "replicas_min needs replicas_max"),
        ("idle_s = 60", "idle_s needs replicas_max"),
        ("replicas = 2\nreplicas_max = 5", "replicas is a fixed number"),
        ("replicas_min = 6\nreplicas_max = 5", "greater than replicas_max"),
        ("replicas_max = 0", "replicas_max"),
    ],
)
def test_numbers_that_do_not_fit_together_are_refused(keys, why):
    with pytest.raises(ConfigError, match=why):
        read(HEAD + keys, "fleet.toml")
