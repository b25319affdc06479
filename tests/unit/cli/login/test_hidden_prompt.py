"""The prompt for an invitation, at a real terminal."""

import os
import pty
import sys
import termios
from concurrent.futures import ThreadPoolExecutor

import pytest

from agent.cli.login import login

LONG = "atoll-invitation" + "0123456789" * 500
"""Longer than a line of the terminal, on Linux too."""


@pytest.mark.parametrize(
    ("typed", "read"),
    [
        pytest.param(f"{LONG}\r", LONG, id="long"),
        pytest.param("wrapped by\r\na mail program\r", "wrapped bya mail program", id="wrapped"),
        pytest.param("wrong\x15righd\x7ft\r", "right", id="corrected"),
        pytest.param("\x04", "", id="ended"),
    ],
)
def test_an_invitation_is_read_whole_and_not_shown(monkeypatch, typed, read):
    keyboard, terminal = pty.openpty()
    before = termios.tcgetattr(terminal)
    with os.fdopen(terminal) as stdin, ThreadPoolExecutor(1) as pool, os.fdopen(keyboard, "r+b", buffering=0) as user:
        monkeypatch.setattr(sys, "stdin", stdin)
        answer = pool.submit(login._ask_for_invitation)
        assert user.read(100) == b"Paste the invitation (it is not shown): "
        assert os.write(keyboard, typed.encode()) == len(typed)
        assert answer.result(30) == read
        assert user.read(100) == b"\r\n"
        assert termios.tcgetattr(terminal) == before
