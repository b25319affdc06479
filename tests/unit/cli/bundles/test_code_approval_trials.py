"""A person sees the trial before approving; a script's approval does not wait for it."""

import sys
from argparse import Namespace
from unittest.mock import Mock

import pytest

from agent.cli.bundles import code_approval


@pytest.mark.parametrize(
    ("is_person", "result", "typed", "wanted"),
    [
        (True, "failed", "\n", ["try"]),
        (True, "not_measured", "y\n", ["try", "approve"]),
        (True, "passed", "", ["try", "approve"]),
        (False, "failed", "", ["approve", "try"]),
    ],
)
def test_the_order_of_trial_and_approval(monkeypatch, capsys, is_person, result, typed, wanted):
    job = {"id": "risk", "dataset": "visits", "result": result, "reason": "3 rows", "example": "", "state": "allowed"}
    post = Mock(return_value={"digest": "abcd", "jobs": [job]})
    monkeypatch.setattr(code_approval, "admin_client", lambda _: Mock(post=post))
    monkeypatch.setattr(sys, "stdin", Mock(isatty=lambda: is_person, readline=lambda: typed))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_person)
    exit_code = code_approval.approve(Namespace(digest="abcd", fleet=False, json=False, key=None))
    assert [call.args[0].removeprefix("/1/code/") for call in post.call_args_list] == wanted
    assert exit_code == ("approve" not in wanted)
    assert "3 rows" in capsys.readouterr().out
