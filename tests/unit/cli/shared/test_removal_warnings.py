"""A script that runs at a terminal goes on after the warnings; a person can stop it."""

from argparse import Namespace

import pytest

from agent.cli.shared import confirmation, removal_warnings


@pytest.mark.parametrize(("is_terminal", "yes", "pauses"), [(True, False, 1), (True, True, 0), (False, False, 0)])
def test_warnings_pause_only_at_a_terminal_and_read_nothing(monkeypatch, capsys, is_terminal, yes, pauses) -> None:
    slept = []
    monkeypatch.setattr("sys.stdin", Namespace(isatty=lambda: is_terminal))
    monkeypatch.setattr(confirmation, "time", Namespace(sleep=slept.append))
    removal_warnings.warn_first(Namespace(yes=yes, json=False), ["no other site serves till"])
    assert "WARNING: no other site serves till" in capsys.readouterr().err
    assert len(slept) == pauses
