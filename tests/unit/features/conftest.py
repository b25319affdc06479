"""The commands of features are tested with the same fixtures as those of the core."""

from tests.unit.cli.conftest import admin_of, atoll, bare, canned, founded, loop_thread, serve_http, socket_path

__all__ = ["admin_of", "atoll", "bare", "canned", "founded", "loop_thread", "serve_http", "socket_path"]
