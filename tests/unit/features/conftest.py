"""The commands of features are tested with the same fixtures as those of the core."""

from tests.unit.cli.conftest import atoll, bare, canned, loop_thread, socket_path

__all__ = ["atoll", "bare", "canned", "loop_thread", "socket_path"]
