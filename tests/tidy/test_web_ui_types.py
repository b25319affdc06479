"""The web UI's JavaScript reads only those keys of an answer that its Python class declares."""

from pathlib import Path

import pytest

from tests.web_ui_types.compiler import list_errors
from tests.web_ui_types.declarations import write_declarations
from tests.web_ui_types.routes import QUESTIONS, ROUTES

pytestmark = pytest.mark.system

RENAMED = [
    ("held_at", "backups.js"),  # site.get, and the column of a table
    ("why_kept", "placement.js"),  # site.follow with a query
    ("takes_logs", "device.js"),  # site.post to a path with a name in it
    ("is_kept", "site_details.js"),  # site.ask
    ("is_rejected", "enrolment.js"),  # site.askAll
    ("is_admin_key", "page.js"),  # request
    ("final_sites", "training.js"),  # a path that depends on the role
    ("estimated_tokens", "usage.js"),  # a function that takes the name of a key
]
"""A key for each way in which the web UI reads one, and the file that does so."""


@pytest.fixture(scope="module")
def declarations() -> str:
    return write_declarations(ROUTES, QUESTIONS)


def test_the_web_ui_agrees_with_the_declared_answers(declarations: str, tmp_path: Path) -> None:
    errors = list_errors(declarations, tmp_path)

    assert not errors, "\n".join(errors)


def test_a_renamed_key_is_an_error_where_it_is_read(declarations: str, tmp_path: Path) -> None:
    for key, _ in RENAMED:
        declarations = declarations.replace(f"  {key}", f"  renamed_{key}")

    errors = list_errors(declarations, tmp_path)

    for key, file in RENAMED:
        assert any(error.startswith(file) and key in error for error in errors), key
