"""``agent.cli.serve.model_changes``: what the terminal of a joined site is told."""

from agent.cli.serve.model_changes import ModelChanges
from agent.wire.answers.models import LocalModel


def rows(state, reason=""):
    return [LocalModel.read({"name": "m", "version": "1", "state": state, "reason": reason})]


def test_each_settled_state_is_told_once():
    changes = ModelChanges([])
    steps = [rows("fetching"), rows("refused", "why"), rows("refused", "why"), rows("ready"), [], []]
    told = [changes.update(step) for step in steps]
    assert told == [[], ["m:1 is refused: why"], [], ["m:1 is ready"], ["m:1 is no longer served here"], []]
