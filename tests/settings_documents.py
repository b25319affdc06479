"""Documents with settings, written as in a file."""

from agent.logic.catalog.settings_documents import with_attempt
from agent.logic.catalog.toml_format import read
from agent.wire.catalog_documents import Document, FleetSettings, Stamp
from agent.wire.documents.kinds import BODIES

ADMIN = b"a" * 32


def settings(text: str, name: str = "shops", attempt: int = 1) -> FleetSettings:
    """Unchecked, as any admin's program may sign it."""
    (body,) = read(f"[settings.{name}]\n{text}", "test").values()
    assert isinstance(body, FleetSettings)
    return with_attempt(body, attempt)


def document(body: FleetSettings, at: int = 1, author: bytes = ADMIN) -> Document:
    return Document(Stamp(at, 0), author, BODIES.pack(body), bytes(64))
