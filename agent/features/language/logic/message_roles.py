"""The roles of a chat's messages. Many chat templates silently leave out a message whose role they do not know."""

import re
from collections.abc import Collection
from typing import Final

from agent.foundation.errors import UsageError

ROLES: Final = frozenset({"system", "user", "assistant", "tool"})
OTHER_NAMES: Final = {"developer": "system", "function": "tool"}


def list_roles(template: str) -> frozenset[str]:
    """Return the usual roles, and all words that a chat template has in quotes."""
    return ROLES.union(re.findall(r"""(?<=['"])\w+(?=['"])""", template))


def check_role(index: int, role: str, known: Collection[str]) -> None:
    """Raise ``UsageError`` unless the role of this message is among those of ``list_roles``."""
    if role not in known:
        raise UsageError(
            f"messages[{index}] has the role {role!r:.40}",
            why="the model does not know it",
            mend="send system, developer, user, assistant or tool",
        )
