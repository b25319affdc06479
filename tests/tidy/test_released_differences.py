"""``make test-released`` passes only if tests have run, and exactly the explained ones have failed."""

import pytest

from tests.released.differences import Explanation, find_problems, read_explanations, read_outcomes

EXPLAINED = Explanation("a.py::test_old", "DID NOT RAISE", "it is accepted now")
PASSED = '<testcase file="a.py" name="test_good"/>'


def failed(message="DID NOT RAISE", name="test_old[1]", tag="failure"):
    return f'<testcase file="a.py" name="{name}"><{tag} message="{message}"/></testcase>'


@pytest.mark.parametrize(
    ("cases", "wanted"),
    [
        ([PASSED, failed()], []),
        ([PASSED], ["STALE:"]),
        ([PASSED, failed(), failed(name="test_old[2]")], ["STALE:"]),
        ([PASSED, failed("KeyError")], ["UNEXPLAINED:", "STALE:"]),
        ([PASSED, failed(), failed(name="test_older", tag="error")], ["UNEXPLAINED:"]),
        ([PASSED, failed(), failed(name="test_other", tag="skipped")], ["UNEXPLAINED:"]),
        ([failed()], ["NO"]),
        ([], ["NO", "STALE:"]),
    ],
)
def test_only_the_explained_failures_are_no_problem(cases, wanted):
    outcomes = read_outcomes(f"<testsuite>{''.join(cases)}</testsuite>")
    assert [problem.split()[0] for problem in find_problems(outcomes, [EXPLAINED], ["a.py"])] == wanted


def test_an_explanation_holds_for_one_release_and_needs_a_reason():
    text = '[[abc]]\ntest = "a.py::test_old"\nfails_with = "DID NOT RAISE"\nwhy = "it is accepted now"'
    assert read_explanations(text, "abc123") == [EXPLAINED]
    assert read_explanations(text, "def456") == []
    with pytest.raises(ValueError, match="needs"):
        read_explanations(text.replace(EXPLAINED.why, ""), "abc123")
