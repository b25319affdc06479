"""Patterns of valid names. Imports nothing of the agent, so that the command line starts quickly."""

import re
from typing import Final

NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,63}")
"""Names of sites, regions, roles, datasets and jobs: never a path."""
MODEL: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
"""Names of models and their versions: capitals allowed, as at Triton."""
JURISDICTION: Final = MODEL
JOB_ID: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,79}")
"""A job's name, a dash and 8 hex digits."""
SCOPE: Final = re.compile(rf"read|repository|infer:(?:\*|{MODEL.pattern})|events:(?:\*|{NAME.pattern})")
"""A scope of an application's token."""
