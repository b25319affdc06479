"""How far one site has downloaded one model or upgrade."""

from collections.abc import Sequence

from agent.foundation.json_object import JsonObject


class Download(JsonObject):
    """A model, or the package of an upgrade, that a site is fetching. Figures are sums over its files."""

    kind: str
    name: str
    version: str
    bytes: int
    total_bytes: int
    """0 if it is unknown, as for the model of a job."""
    waits_for_hours: str
    """The site's hours for transfers, while the download is paused."""
    resumes_in_s: int | None = None
    """Only for a paused model."""
    bytes_per_s: int | None = None
    """In the last seconds; absent while no file is on its way. 0.5 sends neither this nor the next seven."""
    left_s: int | None = None
    """At that rate; absent if it cannot be estimated."""
    received_bytes: int | None = None
    """What has crossed the network for it since the site started."""
    received_bytes_per_s: int | None = None
    saved_bytes: int | None = None
    """What was stored without crossing the network, thanks to differences, compression and other versions."""
    sources: Sequence[str] = ()
    """The short ids of the sites that have just sent data."""
    waits_for: str = ""
    """A keyword for what holds it up; empty if nothing does."""
    why: str = ""
    """The same in words."""
    site: str = ""
    """Added by the site that has asked."""
