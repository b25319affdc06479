"""Every reason that an operator can remedy says how."""

import pytest

from agent.logic.site.unreachable_reason_codes import REACHED, UnreachableReason, remedy


@pytest.mark.parametrize("cause", UnreachableReason)
def test_every_failure_has_a_mend_and_nothing_else_has(cause: UnreachableReason) -> None:
    text = remedy(cause, "192.0.2.1", 7411, 7412)
    assert bool(text) == (cause not in REACHED and cause is not UnreachableReason.WAITING)
    assert "{" not in text


def test_the_mend_names_the_ports_and_the_host() -> None:
    assert "TCP and UDP 7411 and TCP 7412" in remedy(UnreachableReason.TIMED_OUT, "h", 7411, 7412)
    assert "getent hosts seed.example" in remedy(UnreachableReason.UNKNOWN_NAME, "seed.example", 1, 2)
