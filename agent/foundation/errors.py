"""The error tree, by who can act.

::

    AtollError
    ├── ConfigError        the operator, before the site starts
    ├── UsageError         the caller (CLI, application, local API): wrong input
    │   ├── NotFound       ... names something that is not there
    │   ├── Refused        ... is understood and not allowed (policy, residency, authority)
    │   │   ├── TooOld     ... by a site whose release cannot do it
    │   │   └── Withheld   ... because a residency or a privacy floor keeps the answer at its site
    │   └── Busy           ... may try again later (``retry_after_s``)
    ├── RemoteFault        a peer misbehaved or is gone: counted, dropped, never crashes us
    │   ├── Malformed      ... sent bytes that do not decode
    │   └── Unreachable    ... did not answer; ``NotUnderstood``: because it cannot decode the call
    ├── OutcomeUnknown     a change may or may not have happened; a retry must be idempotent
    ├── Corruption         stored bytes are not what they should be: quarantine
    └── StoreFault         this site's disk refused (full, read-only, broken); ``is_fatal``: restart

A broken invariant is an ``AssertionError`` and ends the process. Wrong input from outside never is.
Each message says what happened, why, and how to mend it.
"""


class AtollError(Exception):
    """Base of all errors that Atoll raises on purpose."""

    code = ""
    """Names the class in the admin API, where the HTTP status does not."""
    summary = ""
    """What other sites of a job may learn of the error; by default only its type and line."""

    def __init__(self, what: str, *, why: str = "", mend: str = "") -> None:
        """Compose the message: ``what``, then ``why``, then how to ``mend`` it."""
        self.what, self.why, self.mend = what, why, mend
        super().__init__("; ".join(part for part in (what, why, mend) if part))


class ConfigError(AtollError):
    """The operator's configuration cannot be used."""


class UsageError(AtollError):
    """The caller asked for something impossible."""


class NotFound(UsageError):
    """The caller named something that does not exist here."""


class Refused(UsageError):
    """The request is understood and not allowed."""


class TooOld(Refused):
    """The release of the site that was asked cannot do that."""

    code = "too_old"


class Withheld(Refused):
    """A residency or a privacy floor keeps the answer from the asker."""

    code = "withheld"


class OutsideResidency(Refused):
    """The site may not have what a login wants to upload or read; another one may."""

    code = "outside_residency"


class Busy(UsageError):
    """The request may succeed later."""

    def __init__(self, what: str, *, why: str = "", mend: str = "", retry_after_s: float = 1.0) -> None:
        """``retry_after_s``: how long to wait before trying again."""
        super().__init__(what, why=why, mend=mend)
        self.retry_after_s = retry_after_s


class RemoteFault(AtollError):
    """A peer misbehaved or did not answer."""


class Malformed(RemoteFault):
    """Bytes from outside do not decode."""


class Unreachable(RemoteFault):
    """A peer could not be reached or did not answer in time."""

    def __init__(self, what: str, *, why: str = "", mend: str = "", cause: str = "") -> None:
        """``cause``: one of ``agent.logic.site.unreachable_reason_codes``, where it is known."""
        super().__init__(what, why=why, mend=mend)
        self.cause = cause


class NotUnderstood(Unreachable):
    """A peer could not decode the call."""


class OutcomeUnknown(AtollError):
    """A change may or may not have taken effect."""


class Corruption(AtollError):
    """Stored bytes are not what their digest or schema says."""


class StoreFault(AtollError):
    """This site's disk failed to read or write."""

    code = "store_fault"

    def __init__(self, what: str, *, why: str = "", mend: str = "", is_fatal: bool = False) -> None:
        """``is_fatal``: the state of the disk is unknown, so the process must end."""
        super().__init__(what, why=why, mend=mend)
        self.is_fatal = is_fatal


class DiskFull(StoreFault):
    """The write can succeed once there is more free space."""
