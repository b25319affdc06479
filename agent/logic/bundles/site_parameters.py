"""The parameter of a job's functions that makes it a job with state between rounds."""

from typing import Final

RUN: Final = "run"
"""The optional parameter of ``train`` in which the site passes its ``Run``. If it has a default, or the job has a value
of that name, it belongs to the code, as in earlier releases.
"""
