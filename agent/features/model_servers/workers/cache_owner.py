"""A prompt cache that is not known to be divided by salts belongs to the first application that uses it.

The server's cache outlives this process, so the owner is on disk. The workers of all names and versions under which the
site serves one model of an upstream share that record.
"""

from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from agent.drivers.system.state_files import sync_path
from agent.logic.serving.tenants import application_of_salt

NAME_CHARS: Final = 16


class CacheOwner:
    """The one application that may use a model's prompt cache wherever its servers ignore salts."""

    def __init__(self) -> None:
        self.is_shared = False
        """Whether the operator lets all applications use it."""
        self.folder = Path()
        """It has the records of one upstream."""

    def locate(self, model: str) -> Path:
        """Return the file that names the owner. The operator deletes it to give the cache to another."""
        return self.folder / sha256(model.encode()).hexdigest()[:NAME_CHARS]

    def claim(self, model: str, salt: bytes) -> bool:
        """Return False if a request with this salt needs a server that reads it. Raises ``OSError``."""
        if self.is_shared or not (application := application_of_salt(salt)):
            return True
        record = self.locate(model)
        if not record.exists():
            self._create(record, application)
        return record.read_bytes() == application

    def _create(self, record: Path, application: bytes) -> None:
        self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with NamedTemporaryFile(dir=self.folder, prefix=".") as draft, suppress(FileExistsError):
            draft.write(application)
            draft.flush()
            sync_path(Path(draft.name))
            record.hardlink_to(draft.name)  # unlike a rename, it fails if another request has come first
        for folder in (self.folder, *self.folder.parents[:2]):
            sync_path(folder)
