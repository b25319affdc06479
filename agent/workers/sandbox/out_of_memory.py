"""Recognizes a lack of memory among the errors of libraries."""

from agent.foundation.memory_shortage import Shortage, shortage_of


def is_out_of_memory(error: BaseException | None) -> bool:
    """Whether the error or one of its causes is a lack of the host's memory. A full GPU has other remedies."""
    return shortage_of(error) is Shortage.HOST
