"""Tools and earlier calls are refused if the chat template would leave them out."""

import pytest

from agent.features.model_servers.logic.tool_support import ToolSupport
from agent.foundation.errors import UsageError

WITH_TOOL = {"tools": [{}], "messages": None}
WITH_CALL = {"tools": [], "messages": [None, {"role": "assistant", "tool_calls": [{}]}]}


@pytest.mark.parametrize(
    ("support", "taken", "refused"),
    [(ToolSupport(shows_tools=False), WITH_CALL, WITH_TOOL), (ToolSupport(shows_calls=False), WITH_TOOL, WITH_CALL)],
)
def test_only_what_the_template_does_not_know_is_refused(support, taken, refused):
    support.check(taken)
    with pytest.raises(UsageError, match="tools"):
        support.check(refused)
