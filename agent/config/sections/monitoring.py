"""What a site reports: traces and its log."""

from typing import Annotated, Literal

from agent.config.field_validators import server_url
from agent.config.sections.pasted_secrets import token_in_url
from agent.foundation.frozen_struct import Struct
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, setting
from agent.foundation.toml_reading import Between


class TracingSection(Struct):
    """OpenTelemetry traces of requests; needs the extra `tracing`."""

    collector: Annotated[str | None, server_url] = setting(
        None, DELEGATED, example="http://127.0.0.1:4318", holds_secret=token_in_url
    )
    """Address of the collector that gets the spans (OTLP over HTTP). Spans contain names of models, applications and
    sites, times and sizes, but no content of requests or responses. Unset: no spans."""

    share: Annotated[float, Between(0.0, 1.0)] = setting(1.0, ANY_ADMIN, is_live=True)
    """Share of the requests without a `traceparent` that get a trace; others keep theirs."""


class LogSection(Struct):
    """What is written to standard error (the journal, under systemd)."""

    # Needs delegation because `debug` may write bytes of requests to the log.
    level: Literal["debug", "info", "warning", "error"] = setting(
        "info",
        DELEGATED,
        is_live=True,
        stricter=lambda old, new: old == "debug" != new,
        harmless=("info", "warning", "error"),
    )
    """The least severe messages that are written."""
