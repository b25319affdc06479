"""Decides from the origins of a thing who gets it. ``egress_policy`` adds the rules for what a job sends.

==============================================  ==========================================  =======  ======
recipient                                       figures                                     samples  quotes
==============================================  ==========================================  =======  ======
the operator, with a command at the site        yes                                         yes      yes
an admin in the site's own web UI               yes                                         yes      no
the site's own receivers of alerts              yes                                         no       no
viewers of the site's web UI, and its metrics   without a floor                             no       no
another site                                    without a floor, and within the residency   no       no
anyone, as with a support bundle                without a floor or a residency              no       no
==============================================  ==========================================  =======  ======

Samples and pictures go to another site only if that may get their figures, and ``[remote_access]`` names it
(``agent.daemon.audit.access_log``).

A site that moves may keep what the residency allows at its new place (``may_be_in``).
"""

from collections.abc import Iterable, Sequence
from typing import Final, Literal, TypeAlias

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Job
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group, is_within

Detail: TypeAlias = Literal["figures", "load", "verdict", "samples", "quotes"]
"""``figures``: counts, times, and whether a warning is on. ``samples``: what a data set has collected, with its labels.
``quotes``: any other text that may repeat data, such as an error or the name of a file. ``load``: figures about
requests to models. Viewers get them under a floor too, as the site's applications do. ``verdict``: whether a version
has proved better on the samples, which a floor allows too."""
WITHHELD: Final = "withheld because of a residency or a minimum privacy level"


class Recipient(Struct):
    """Who is about to get something from this site."""

    kind: Literal["operator", "admin", "alert receiver", "viewer", "elsewhere"]
    jurisdiction: str = ""
    """For another site, the one in its certificate; empty if the place is unknown."""
    groups: tuple[Group, ...] = ()
    site: bytes = b""
    """The id of that site, if it is known."""

    def may_get(self, origins: Iterable[Origin], detail: Detail = "figures") -> bool:
        """Whether this recipient may get something that derives from all of ``origins``."""
        if detail in ("samples", "quotes"):
            return self.kind == "operator" or (self.kind, detail) == ("admin", "samples")
        if self.kind in ("operator", "admin", "alert receiver") or (self.kind, detail) == ("viewer", "load"):
            return True
        return all(
            (detail == "verdict" or not origin.has_floor)
            and (self.kind == "viewer" or may_be_in(self.jurisdiction, [origin], self.groups))
            for origin in origins
        )


OPERATOR: Final = Recipient("operator")
PAGE_ADMIN: Final = Recipient("admin")
ALERT_RECEIVER: Final = Recipient("alert receiver")
VIEWER: Final = Recipient("viewer")
ANYONE: Final = Recipient("elsewhere")


def may_be_in(jurisdiction: str, origins: Iterable[Origin], groups: Sequence[Group]) -> bool:
    """Whether the residency of every origin allows ``jurisdiction``."""
    return all(is_within(jurisdiction, origin.residency, groups) for origin in origins)


def job_origins(job: Job) -> list[Origin]:
    """Return the origin of a job's figures. ``egress_policy`` has applied the floors where the rows are."""
    return [Origin("dataset", job.dataset, job.residency)]
