"""Daemons and commands start from a process that has loaded the program."""

import pytest
from daemon_cluster import PATIENCE, Daemon
from preloaded import CHEAP_SCRYPT_N, preloaded

from agent.drivers.system import keystore

Daemon.program = ()
keystore._SCRYPT_N = CHEAP_SCRYPT_N


def pytest_configure(config: pytest.Config) -> None:
    """Start the servers that all test processes share."""
    if config.getoption("forks", None):
        preloaded()
        preloaded(for_sites=True)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Raise the time limits while other tests run beside these."""
    for item in items:
        limit_s = float(item.config.getini("timeout"))
        if mark := item.get_closest_marker("timeout"):
            limit_s = mark.args[0]
        item.add_marker(pytest.mark.timeout(limit_s * PATIENCE), append=False)
