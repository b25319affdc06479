"""The catalog's signed documents."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject
from agent.wire.answers.status import Clock


class DocumentRow(JsonObject):
    """One signed document; ``body`` is in base64, and the key's id and the signature are in hexadecimal."""

    kind: str
    name: str
    wall_ms: int
    count: int
    author: str
    body: str
    signature: str
    author_name: str = ""


class Documents(JsonObject):
    """``GET /1/documents`` and ``GET /1/documents/orphans``."""

    documents: list[DocumentRow]


class DocumentHistory(JsonObject):
    """``GET /1/documents/history``: the versions of one document, newest first."""

    history: list[DocumentRow]


class SignerTerms(JsonObject):
    """What a site tells about the author and kind in the query of ``GET /1/stamp``."""

    is_behind: bool = False
    """The site may have missed documents."""
    publisher: str | None = None
    """If the author is a publisher: the body of its document, in base64."""
    too_old: Sequence[str] = ()
    """The sites that cannot check that publisher's signature."""


class NextStamp(Clock, SignerTerms):
    """``GET /1/stamp``: a stamp that is newer than every document at the site."""

    wall_ms: int
    count: int


class SubmittedDocument(JsonObject):
    """What has become of one document."""

    kind: str
    name: str
    accepted: bool
    """False if the site has a newer or equal one."""
    reason: str
    too_old: Sequence[str] = ()
    """The sites that a publisher's document concerns, and that cannot check it."""
    is_in_force: bool = True
    """For an application's entry or token: the site's gateway has confirmed it. Releases before 0.5 do not tell."""


class SubmittedDocuments(JsonObject):
    """``POST /1/documents``: a result for each document, in their order."""

    results: list[SubmittedDocument]
