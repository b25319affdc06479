"""The models here are so small that threads would only cost time."""

import pytest


@pytest.fixture(autouse=True, scope="module")
def one_thread():
    from threadpoolctl import threadpool_limits  # noqa: PLC0415 - the quick tier lacks it

    with threadpool_limits(1):
        yield
