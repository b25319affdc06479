"""``atoll`` or ``python FILE`` for shell scripts.

The server of ``preloaded.py`` runs the command with this process's streams.
"""

import os
import signal
import sys

from preloaded import request

process = request(os.environ["ATOLL_PRELOADED_SITES"], sys.argv[1:], "", [0, 1, 2])
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda given, _: process.send_signal(given))
code = process.wait()
sys.exit(code if code >= 0 else 128 - code)
