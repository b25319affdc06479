"""Settings of all unit tests."""

import sys

import pytest

from agent.drivers.system import keystore
from tests.process import forked_children

keystore._SCRYPT_N = 2  # guessing a passphrase is cheap here, so that the tests are quick


def pytest_collection_finish(session: pytest.Session) -> None:
    """Load PyTorch's exporter once for all test processes."""
    if "torch" in sys.modules and session.config.getoption("forks", None):
        forked_children.export_a_model()
