"""Removes secrets from texts that leave a site: log records and settings.

Atoll writes no secret to its log. This is the second safeguard, for errors of libraries and servers that repeat what
they were given. It knows the forms of Atoll's own secrets and of common ones, and the values that the caller names.
"""

import re
from collections.abc import Iterable
from urllib.parse import quote, quote_plus

HIDDEN = "[hidden]"
KNOWN_CHARS_MIN = 6
"""A shorter value would hide parts of ordinary words."""

_NAMES = "password|passwd|pwd|passphrase|secret|api[-_]?key|authorization|credentials?"
_FORMS = (
    # Keys in PEM and those of age; a text may end within one.
    (r"-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*PRIVATE KEY-----|\Z)", HIDDEN),
    (r"AGE-SECRET-KEY-1\w+", HIDDEN),
    # Tokens for new sites, and of applications; names of metrics begin like the latter, in lower case.
    (r"atoll(?:key)?1\.[\w-]+", HIDDEN),
    (r"\batoll_(?=[\w-]*[A-Z0-9-])[\w-]{12,}", HIDDEN),
    # Keys of other servers and services: OpenAI, Hugging Face, GitHub, GitLab, Slack, AWS, JSON Web Tokens.
    (r"\b(?:sk|hf|gh[opusr]|github_pat|glpat|xox[a-z])[-_][\w-]{8,}", HIDDEN),
    (r"\bAKIA[A-Z0-9]{12,}", HIDDEN),
    (r"\beyJ[\w-]{8,}\.[\w-]+(?:\.[\w-]*)?", HIDDEN),
    (r"(?i)\b(bearer|basic)\s+[\w.~+/=-]{6,}", rf"\1 {HIDDEN}"),
    (rf"(?i)\b([\w-]*(?:{_NAMES})['\"]?\s*[:=]\s*)(?:\"[^\"]*\"|'[^']*'|[^\s,;&]+)", rf"\1{HIDDEN}"),
    # In addresses: user and password, query, and long parts of the path, as webhooks have them.
    # People paste passwords with @, / and # as they are, and any part of a camera's path may be a token.
    (r"(?i)\b([a-z][a-z0-9+.-]*://)(?:[^/\s:]*:\S*|[^/\s]+)@", r"\1"),
    (r"(?i)\b(rtsps?://(?!(?-i:HOST)/)[^/?\s]+)[/?]\S*[^\s'\",;:)]", rf"\1/{HIDDEN}"),
    (r"(?i)\b(https?://[^\s?#'\"]+)\?[^\s'\"]*", r"\1"),
    (r"(?i)(?<=/)(?<!//)(?=[\w-]*\d)(?=[\w-]*[a-z])[\w-]{20,}(?=[/\s'\",;)]|\Z)", HIDDEN),
    # Persons: mail addresses, and names of users in paths.
    (r"\b[\w.+-]+@[\w-]+(?:\.[\w-]+)+", HIDDEN),
    (r"(/home|/Users)/[^/\s'\"]+", r"\1/" + HIDDEN),
)
_COMPILED = tuple((re.compile(form, re.DOTALL), shown) for form, shown in _FORMS)


def redacted(text: str, known: Iterable[str] = ()) -> str:
    """``text`` without secrets; ``known``: values that must not be in it, whatever they look like."""
    for value in known:
        if len(value) >= KNOWN_CHARS_MIN:
            data = value.encode(errors="replace")
            for written in (value, quote(data, safe=""), quote(data), quote_plus(data)):
                text = text.replace(written, HIDDEN)
    for form, shown in _COMPILED:
        text = form.sub(shown, text)
    return text
