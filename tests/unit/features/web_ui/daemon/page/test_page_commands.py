"""Which command lines the web UI can make."""

import argparse
from pathlib import Path

import pytest

from agent.cli import parser
from agent.features.web_ui.daemon.page.commands import COMMANDS, arguments_of
from agent.foundation.errors import UsageError


def test_values_stay_values_and_empty_ones_are_left_out() -> None:
    options = {"scope": ["read", "--yes"], "fleet": True, "expires": ""}
    made = arguments_of({"command": "app token create", "names": ["till"], "options": options})
    assert made == ["app", "token", "create", "till", "--scope=read", "--scope=--yes", "--fleet"]


@pytest.mark.parametrize(
    "change",
    [
        {"command": "admin remove"},
        {"command": ["site revoke"]},
        {"names": ["shop", "--admin-key=admin.key"]},
        {"names": "shop"},
        {"options": {"admin-key": "admin.key"}},
        {"options": {"yes": True}},
        {"command": "model deploy", "options": {"sites": "@sites.txt"}},
        {"options": {"reason": {}}},
        {"options": {"reason": "a\0"}},
        {"options": {"reason": "a" * 5000}},
    ],
)
def test_other_commands_and_options_are_refused(change) -> None:
    with pytest.raises(UsageError):
        arguments_of({"command": "site revoke", "names": ["shop"]} | change)


@pytest.mark.parametrize("command", COMMANDS)
def test_each_command_exists_and_the_page_can_name_no_file(command) -> None:
    found = parser.build()
    for word in command.split():
        below = [action for action in found._actions if isinstance(action, argparse._SubParsersAction)]
        found = below[0].choices[word] if below else found
    assert found._subparsers is None
    assert "--admin-key" in found._option_string_actions
    given = [found._option_string_actions[f"--{name}"] for name in COMMANDS[command].split()]
    assert Path not in [action.type for action in (*given, *found._get_positional_actions())]


@pytest.mark.parametrize("fleet", [{}, {"fleet": False}, {"fleet": []}])
def test_it_makes_no_token_that_only_the_sites_operator_may_make(fleet) -> None:
    with pytest.raises(UsageError, match="only tokens for the whole cluster"):
        arguments_of({"command": "app token create", "names": ["till"], "options": {"scope": "infer:*", **fleet}})
