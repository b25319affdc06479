import re

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError

JOB = {"name": "a", "recipe": "mnist-2nn", "dataset": "a"}
PRIVACY = {"secure_sum": True, "epsilon": 1.0, "unit": "site"}


@pytest.mark.parametrize("keys", [{}, {"regions": ["*"], "region_sites_min": 5}])
@pytest.mark.parametrize("change_max", [8.0, 1e9])
def test_a_range_that_does_not_fit_the_noise_is_refused_with_one_that_does(keys: dict, change_max: float) -> None:
    with pytest.raises(UsageError, match="does not fit the noise") as refused:
        parse_job_file({**JOB, **keys, "privacy": {**PRIVACY, "change_max": change_max}})
    named = float(re.search(r"make it ([\d.e+]+)", str(refused.value))[1])
    assert named == (64 if keys else 128)
    parse_job_file({**JOB, **keys, "privacy": {**PRIVACY, "change_max": named}})
