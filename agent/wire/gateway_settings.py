"""The first message to the gateway; ``live_settings`` says what happens if it is sent again."""

from agent.foundation.frozen_struct import Struct
from agent.wire.live_settings import live


class GatewayLimits(Struct):
    """Limits set by the operator."""

    request_bytes_max: int = 64 << 20
    """Largest body after decompression; Triton's default (``--http-max-input-size``)."""
    queue_max_s: float = live(default=1.0)
    """Longest predicted wait at this site; requests that would wait longer try other sites first."""
    deadline_max_s: float = live(default=60.0)
    """Time limit for requests that state none, and the longest that they may state."""
    text_max_s: float = live(default=3600.0)
    """Longest time for the whole answer of a language model."""
    weights: tuple[tuple[str, int], ...] = live(default=())
    """Shares of the site by application; 1 for others."""
    is_token_required: bool = live(default=True)
    """Whether requests of applications need a token."""
    server_name: str = live(default="atoll")
    """The server's name in its metadata."""
    quiet_runs: int = 0
    """With up to this many simultaneous runs, all runs go to the first model worker and may use the idle cores."""


class GatewaySettings(Struct):
    """All that the gateway needs to start. Port 0 means any free one, and an empty path means none."""

    identity_dir: str
    blob_dir: str
    limits: GatewayLimits = GatewayLimits()
    http_host: str = "127.0.0.1"
    http_port: int = 0
    http_names: tuple[str, ...] = ()
    """Host names for which requests are answered, besides IP addresses."""
    http_certificate: str = ""
    http_key: str = ""
    http_fd: int | None = None
    """The control process's socket at ``http_port``, if that is open already. It comes with the first message."""
    grpc_port: int | None = None
    grpc_fd: int | None = None
    """The same for ``grpc_port``."""
    waits_for_models: bool = True
    """Whether clients at these sockets, who may be there since a restart, wait long for the models to load."""
    rejoins: bool = False
    """Whether the site has restarted, so that requests without a server should wait a little for the other sites."""
    metrics_port: int | None = None
    data_host: str = ""
    """Empty: no port for other sites."""
    data_port: int = 0
    audit_journal: str = ""
    """The path of the audit journal; without a journal, forwarding takes longer."""
    recent_log: str = ""
    """The file in which recent log records are also kept."""
    collector: str = ""
    """The collector that gets the spans of requests (OTLP over HTTP)."""
    trace_share: float = live(default=1.0)
    blob_bytes_per_s: float = live(default=0.0)
    """0: no limit."""
    relay_bytes_per_s: float = 0.0
    """0: no limit. Relayed connections last for hours, and have their buffers made for it."""
    calls_socket: str = ""
    """Where the site's own processes ask models."""
    streams_socket: str = ""
    """Where the stream worker serves events."""
    learning_socket: str = ""
    collected: tuple[str, ...] = live(default=())
    """The models whose requests the learning worker gets at that socket."""
    person_fields: tuple[str, ...] = live(default=())
    """The ``person`` of the data sets that collect. A request may have these fields even if its model does not."""
    tensors_dir: str = ""
    """Where the gateway remembers what applications' tensors mean."""
    public_url: str = ""
    """Where applications outside the sites reach this one."""
