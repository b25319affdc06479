"""The models of the catalog, where each is served, and the GPUs that hold them."""

from collections.abc import Sequence
from typing import Any

from agent.foundation.fleet_answers import Unanswered
from agent.foundation.json_object import JsonObject
from agent.wire.answers.site_download import Download


class ModelAtSite(JsonObject):
    """A version at a site that serves it, or is meant to."""

    name: str
    """That of the site."""
    state: str
    """``waiting``, ``fetching``, ``loading``, ``ready``, ``candidate``, ``failing``, ``refused`` or ``unloaded``."""
    reason: str
    service_us: int
    device: str = ""
    fallback: str = ""
    """Why the answering site does not use its GPU for it."""
    context_tokens: int = 0
    """Only for a language model whose site tells it: the most tokens of a prompt and its answer there."""


class ListedVersion(JsonObject):
    """A version of a model."""

    name: str
    version: str
    digest: str
    weights: str = ""
    more_files: Sequence[str] = ()
    bytes: int
    residency: list[str]
    source: str
    deployed: bool
    """It answers the requests that name no version."""
    is_retired: bool
    is_code: bool = False
    kind: str = ""
    engine: str = ""
    """Only if one serves it, as in ``--engine``."""
    engine_options: Sequence[str] = ()
    base: str = ""
    """Only for an adapter: ``NAME:VERSION``."""
    published_ms: int = 0
    follows_demand: bool = False
    sites: Sequence[ModelAtSite]


class ModelList(JsonObject):
    """``GET /1/models``."""

    models: list[ListedVersion]


class VersionState(JsonObject):
    """A version at the answering site."""

    name: str
    version: str
    state: str
    """As in ``ModelAtSite``."""
    reason: str = ""


class LocalModel(VersionState):
    """A version that the site is to serve, or has unloaded, in its status."""

    digest: str
    providers: list[str]
    device: str = ""
    fallback: str = ""
    """Why the site does not use its GPU for it."""
    download: Download | None = None
    """Only while the site fetches it."""


class ModelOnGpu(JsonObject):
    """The memory that a model takes on one GPU."""

    model: str
    bytes: int


class GpuUse(JsonObject):
    """A GPU of the site. ``total_bytes`` is 0 while its memory is unknown."""

    gpu: str
    total_bytes: int
    free_bytes: int
    trains: bool
    is_hot: bool
    models: list[ModelOnGpu]


class GpuList(JsonObject):
    """``GET /1/gpus``."""

    gpus: list[GpuUse]


class ModelLog(JsonObject):
    """``GET /1/models/{name}/log``: what the model's own process has printed."""

    model: str
    log: str


class FileCopies(JsonObject):
    """The running sites that have all files of a version."""

    model: str
    """``NAME:VERSION``."""
    sites: list[str]
    is_complete: bool
    """All running sites have answered."""
    lacks_copy: bool


class ModelFileList(JsonObject):
    """``GET /1/model-files``."""

    files: Sequence[FileCopies] = ()
    unanswered: Sequence[Unanswered] = ()


class RequestMetrics(JsonObject):
    """The recent requests for a version at one site. The samples are told only if the question names the model."""

    requests: int
    errors: int
    p99_ms: float
    per_s: float | None = None
    """In the last minute, or since the site has started. Not sent up to 0.5."""
    requests_by_sample: Sequence[int] = ()
    p99_ms_by_sample: Sequence[float | None] = ()


class ModelRequests(JsonObject):
    """The answer to the question ``model-requests``."""

    models: dict[str, Any]
    """``RequestMetrics`` by ``MODEL:VERSION``. The asker checks each, so that a wrong one costs no other."""
    timed: dict[str, int] | None = None
    """If a model is named: each version's requests since the agent started. Not sent before 0.5."""
