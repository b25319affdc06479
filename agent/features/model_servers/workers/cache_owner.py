"""A prompt cache that is not known to be divided by salts belongs to the first application that uses it."""

import threading

from agent.logic.serving.tenants import application_of_salt


class CacheOwner:
    """The one application that may use a model's prompt cache wherever its servers ignore salts."""

    def __init__(self) -> None:
        self.is_shared = False
        """Whether the operator lets all applications use it."""
        self._application = b""
        self._lock = threading.Lock()

    def claim(self, salt: bytes) -> bool:
        """Return False if a request with this salt needs a server that reads it."""
        if self.is_shared or not (application := application_of_salt(salt)):
            return True
        with self._lock:
            self._application = self._application or application
            return self._application == application
