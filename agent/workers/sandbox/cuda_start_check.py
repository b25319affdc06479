"""Starts CUDA and prints the result of ``cuInit``, 0 for success; ``atoll doctor`` runs it.

``python -m agent.workers.sandbox.cuda_start_check [--confined]``. It prints nothing if NVIDIA's driver is not
installed. A process can start CUDA only once, so the doctor runs one in the workers' sandbox and one outside.
"""

import ctypes
import sys

from agent.workers.sandbox.gpu_files import gpu_devices
from agent.workers.sandbox.sandbox import confine
from agent.workers.sandbox.system_call_filter import DENIED, UNCOUNTED


def main() -> None:
    """Print the outcome."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return
    if "--confined" in sys.argv:
        confine(read=(), devices=gpu_devices(), denied={**DENIED, **UNCOUNTED})
    sys.stdout.write(str(driver.cuInit(0)))


if __name__ == "__main__":
    main()
