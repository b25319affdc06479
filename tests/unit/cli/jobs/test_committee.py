"""Commands for a job's committee."""

import json
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from conftest import Atoll, CannedSite

ID = "digits-00000001"


def test_a_member_is_replaced_by_whom_the_operator_names(canned: "CannedSite", atoll: "Atoll") -> None:
    found = atoll("job", "replace", ID, "rome", "--by", "oslo")
    assert (found.code, canned.committee_calls) == (0, [("replace", ID, "rome", "oslo")])
    assert "berlin, paris, oslo" in found.out
    atoll("job", "replace", ID, "rome")
    assert canned.committee_calls[-1] == ("replace", ID, "rome", "")
    answer = json.loads(atoll("job", "replace", ID, "rome", "--by", "oslo", "--json").out)
    assert answer == {"committee": ["berlin", "paris", "oslo"]}


def test_a_job_is_taken_over_at_the_sites_that_are_named(canned: "CannedSite", atoll: "Atoll") -> None:
    found = atoll("job", "recover", ID, "berlin", "oslo", "kiel")
    assert canned.committee_calls == [("recover", ID, ("berlin", "oslo", "kiel"))]
    assert "taken over at round 4, election 1048578" in found.out
    assert atoll("job", "recover", ID, "berlin", "oslo").code != 0
    assert len(canned.committee_calls) == 1, "two members are no committee"


def test_a_change_that_waits_and_a_take_over_are_shown_with_the_job(canned: "CannedSite", atoll: "Atoll") -> None:
    canned.job_troubles = {"committee_trouble": "no majority has responded", "recoveries": 1}
    found = atoll("job", "show", ID).out
    assert "pending: no majority has responded" in found
    assert "TAKEN OVER" in found
