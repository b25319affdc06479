"""Refuses chats that a chat template would render wrongly without an error.

Templates compare roles letter by letter, and print a missing ``content`` as nothing or as ``None``. Some know further
roles than the usual ones, so only the job can judge those.
"""

from typing import Final

from agent.foundation.errors import UsageError
from agent.foundation.text_file_encoding import INVISIBLE
from agent.logic.bundles.cell_values import plain

MESSAGES: Final = "messages"
ROLES: Final = ("system", "developer", "user", "assistant", "tool")
_CALLS: Final = ("tool_calls", "function_call")
"""An answer with one of these needs no text."""


def check_chat(place: str, column: str, cell: object) -> None:
    """Raise ``UsageError`` if the cell is a chat with a mistake."""
    if not isinstance(cell, list) or not cell or not isinstance(cell[0], dict) or not _is_chat(column, cell):
        return
    for number, turn in enumerate(cell, start=1):
        if why := _find_mistake(turn):
            raise UsageError(
                f"{place} has a chat with a mistake in {column!r}",
                why=f"message {number} {why}",
                mend='write messages like {"role": "user", "content": "Hi"}, or leave the column out with --columns',
            )


def _is_chat(column: str, cell: list[object]) -> bool:
    """Other lists have roles too, such as those of a team's members."""
    turns = [turn for turn in cell if isinstance(turn, dict) and isinstance(turn.get("role"), str)]
    if column.casefold() == MESSAGES:
        return bool(turns)
    return any(_usual_spelling(turn["role"]) in ROLES and turn.get("content") is not None for turn in turns)


def _usual_spelling(role: str) -> str:
    return plain(role).strip(f"{INVISIBLE}.: \t\r\n")


def _find_mistake(turn: object) -> str:
    if not isinstance(turn, dict) or not isinstance(role := turn.get("role"), str) or not role.strip():
        return "has no role"
    if role not in ROLES and (usual := _usual_spelling(role)) in ROLES:
        return f"has the role {role!r:.40} instead of {usual!r}"
    if turn.get("content") is None and not any(map(turn.get, _CALLS)):
        return "has no content"
    return ""
