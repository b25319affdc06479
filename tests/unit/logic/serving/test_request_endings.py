"""Each status has one ending."""

import pytest

from agent.logic.serving.request_endings import Ending, ending_of


@pytest.mark.parametrize(
    ("statuses", "ending", "if_broken"),
    [
        ([200], Ending.ANSWERED, Ending.ANSWERED),
        ([499], Ending.STOPPED, Ending.STOPPED),
        ([400, 403, 404, 413, 422], Ending.INVALID, Ending.FAILED),
        ([429, 503], Ending.OVERLOADED, Ending.FAILED),
        ([0, 500, 501, 502, 529], Ending.FAILED, Ending.FAILED),
        ([504], Ending.HUNG, Ending.HUNG),
    ],
)
def test_an_error_in_the_middle_of_an_answer_is_a_failure_whatever_its_status(statuses, ending, if_broken):
    assert {ending_of(status) for status in statuses} == {ending}
    assert {ending_of(status, is_broken=True) for status in statuses} == {if_broken}
