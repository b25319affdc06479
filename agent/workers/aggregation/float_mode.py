"""Keeps the processor to the default arithmetic of IEEE 754, on which equal results at all sites depend.

Loading a library that was built with ``-ffast-math`` makes the processor flush subnormal numbers to zero. Such numbers
do occur: the momentum of a value that no longer changes decays to them.
"""

import ctypes
import sys

from agent.logic.training.trainer_messages import AttemptFailed

_DEFAULT_ENVIRONMENT = ctypes.c_void_p(-1)
"""``FE_DFL_ENV`` of ``fenv.h``."""


def require_ieee_arithmetic() -> None:
    """Restore the default for this thread, and for the threads that it starts from now on.

    Raises:
        AttemptFailed: that has no effect.
    """
    if _is_default():
        return
    ctypes.CDLL(None).fesetenv(_DEFAULT_ENVIRONMENT)
    if not _is_default():
        what = (
            "the processor flushes tiny numbers to zero or rounds in another way, so it would compute other parameters"
        )
        raise AttemptFailed(what, mend="remove the library that sets this mode, e.g. from LD_PRELOAD", summary=what)


def _is_default() -> bool:
    """Whether subnormal numbers are kept, and results are rounded to the nearest; one setting serves all widths."""
    least, epsilon = sys.float_info.min, sys.float_info.epsilon
    return least / 2 * 2 == least and 1 + epsilon / 4 == 1 and 1 + epsilon * 3 / 4 > 1
