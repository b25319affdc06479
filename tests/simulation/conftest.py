"""Settings of the simulations."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def _rare_collections() -> Iterator[None]:
    """Collect garbage less often: a simulation makes millions of objects, and few of them form cycles."""
    before = gc.get_threshold()
    gc.set_threshold(100_000)
    yield
    gc.set_threshold(*before)
