"""A job whose epochs may need more rounds than it has is refused, or gets a warning."""

from dataclasses import replace

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest, JobId
from agent.logic.federation.round_limit import check_rounds_suffice, warn_of_rounds

KEYS = {"name": "lm", "dataset": "shared:corpus", "code": "a.py", "epochs": 3, "batch": 10, "round_steps": 1}
SAMPLES = 100_000


def job_with(**keys):
    return parse_job_file(KEYS | keys).with_code(Digest(bytes(32))).job(identifier=JobId("lm"), committee=())


@pytest.mark.parametrize(("keys", "sites"), [({}, 2), ({"sites_per_round": 2}, 50)])
def test_epochs_that_cannot_fit_are_refused_with_a_length_that_does(keys, sites):
    with pytest.raises(UsageError, match=r"15,000 rounds.*at most 10,000.*round_steps = 3 "):
        check_rounds_suffice(job_with(**keys), SAMPLES, sites)
    check_rounds_suffice(job_with(round_steps=3), SAMPLES, 1)
    assert not warn_of_rounds(job_with(round_steps=3), SAMPLES, 1)


@pytest.mark.parametrize(
    ("job", "told"),
    [
        (job_with(), "only if 3 sites train in each"),
        (job_with(rounds=2500), "about 1 of its 3 epochs; raise rounds"),
        (replace(job_with(), round_steps=0, round_seconds=3.6), "10,000 rounds, or 10 hours"),
    ],
)
def test_epochs_that_may_not_fit_get_a_warning(job, told):
    check_rounds_suffice(job, SAMPLES, 4)
    assert told in warn_of_rounds(job, SAMPLES, 4)
