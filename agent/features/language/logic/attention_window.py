"""Finds the sliding windows of a language model's attention."""

from typing import Final

from agent.logic.serving.onnx.graph import read_graph
from agent.logic.serving.onnx.half_attention import ATTENTION

BEYOND_WINDOW: Final = "atoll.language.beyond_window"
"""Key in the file's metadata of a model whose texts may be longer than its windows.

The previous release gave windows even to layers that have none. That does no harm as long as the whole text fits in, so
models without this note take no longer texts.
"""


def attention_window(model: bytes) -> int | None:
    """Return how many tokens all layers can see; 0: all. None if the model has no such attention.

    Raises:
        Unreadable: the graph cannot be read.
    """
    nodes = [node for node in read_graph(model).nodes if node.operator == ATTENTION]
    windows = [node.attributes.get("local_window_size", -1) for node in nodes]
    found = min((window for window in windows if isinstance(window, int) and window > 0), default=0)
    return found if nodes else None
