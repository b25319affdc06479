"""The values at which the real vLLM and SGLang have ended."""

import pytest

from agent.features.model_servers.logic.engine_values import check_values
from agent.foundation.errors import UsageError

VOCABULARY = 2000


@pytest.mark.parametrize(
    "given",
    [
        {"logit_bias": dict.fromkeys(map(str, range(1025)), 1)},
        {"logit_bias": {"2000": 1}},
        {"allowed_token_ids": [*range(1025)]},
        {"stop_token_ids": [*range(128)]},
        {"stop_token_ids": ["-1"]},
        {"prompt": [5, -100]},
        {"prompt": [[5], [VOCABULARY]]},
        {"prompt": [5, "-100"]},
        {"input": [[-1]]},
        {"repetition_penalty": 1e300},
        {"top_k": 2**31},
        {"seed": 2**63},
        {"stop_regex": ["a", "("]},
    ],
)
def test_the_error_names_the_field(given):
    with pytest.raises(UsageError, match=next(iter(given))):
        check_values(given, VOCABULARY)


def test_values_at_the_limits_pass():
    biases = dict.fromkeys(map(str, range(1024)), -100)
    check_values({"prompt": [[0, VOCABULARY - 1]], "logit_bias": biases, "top_k": -1, "stop_regex": "a+"}, VOCABULARY)
    check_values({"prompt": ["-100"], "input": "a"}, VOCABULARY)
