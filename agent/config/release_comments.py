"""Settings that earlier releases take for comments, so that one file serves an upgrade and its rollback."""

import re
from typing import Final

SETTINGS_RELEASE: Final = (0, 7)
"""The release whose settings this program has."""
_SINCE: Final = re.compile(r"^[ \t]*#[ \t]*since (\d{1,4})\.(\d{1,4}):(?=[ \t]*[\w.-]+[ \t]*=)", re.MULTILINE)
"""Only before a key, because people also write "since 0.5:" in ordinary comments."""


def comment_for_earlier(line: str) -> str:
    """Return a line of this release's settings as its predecessor must get it."""
    return "#since {}.{}: {}".format(*SETTINGS_RELEASE, line)


def uncomment_present(text: str) -> str:
    """Return the settings with those lines in force whose release has come. No line changes its number."""
    return _SINCE.sub(lambda mark: "" if (int(mark[1]), int(mark[2])) <= SETTINGS_RELEASE else mark[0], text)
