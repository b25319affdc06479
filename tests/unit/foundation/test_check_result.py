"""The three results of a check."""

import json

from agent.foundation.check_result import CheckResult


def test_results_have_fixed_values_in_json_and_words_for_people():
    assert json.dumps(list(CheckResult)) == '["passed", "failed", "not_measured"]'
    assert CheckResult.NOT_MEASURED.text == "not measured"
