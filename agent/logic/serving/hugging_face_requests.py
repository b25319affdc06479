"""Tells without parsing which requests to ``ask`` may be in the forms of Hugging Face's ``InferenceClient``."""

import re
from typing import Final

CLIENT: Final = "hf_hub/"
"""Part of the client's User-Agent, which alone tells its bare files from those of others."""
JSON_STARTS: Final = (b"{", b"[")
_OBJECT: Final = re.compile(rb"\s*+\{")


def may_be_translated(body: bytes, user_agent: str) -> bool:
    """Whether it is a file from that client, or an object that may have its keys. Others are parsed only once."""
    if CLIENT in user_agent and not body.startswith(JSON_STARTS):
        return True
    return _OBJECT.match(body) is not None and (b'"inputs"' in body or b'"table"' in body)
