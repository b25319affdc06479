"""A person sees the trial before the approval, whose time tells nothing. No script is asked anything."""

import sys
from argparse import Namespace
from unittest.mock import Mock

import pytest

from agent.cli.bundles import code_approval


@pytest.mark.parametrize("result", ["passed", "failed", "not_measured"])
@pytest.mark.parametrize(("has_terminal", "wanted"), [(True, ["try", "approve"]), (False, ["approve", "try"])])
def test_the_order_of_trial_and_approval(monkeypatch, capsys, has_terminal, result, wanted):
    pauses = []
    monkeypatch.setattr(code_approval, "time", Mock(monotonic=Mock(side_effect=[0, 7]), sleep=pauses.append))
    job = {"id": "risk", "dataset": "visits", "result": result, "reason": "3 rows", "example": "", "state": "allowed"}
    post = Mock(return_value={"digest": "abcd", "jobs": [job]})
    monkeypatch.setattr(code_approval, "admin_client", lambda _: Mock(post=post))
    monkeypatch.setattr(sys, "stdin", Namespace(isatty=lambda: has_terminal))
    monkeypatch.setattr(sys.stdout, "isatty", lambda: has_terminal)
    exit_code = code_approval.approve(Namespace(digest="abcd", fleet=False, json=False, key=None))
    assert [call.args[0].removeprefix("/1/code/") for call in post.call_args_list] == wanted
    assert exit_code == 0
    assert pauses == [code_approval.APPROVAL_S - 7] * has_terminal
    assert "3 rows" in capsys.readouterr().out
