"""Derives the gateway's settings from the operator's."""

import socket
from collections.abc import Mapping

from agent.config.data_origins import person_fields
from agent.config.settings import SiteSettings
from agent.daemon.core.persistent_listeners import GRPC, HTTP
from agent.foundation.public_urls import host_of_public_url
from agent.logic.serving.fair_queue import read_share
from agent.wire.gateway_settings import GatewayLimits, GatewaySettings


def gateway_settings(
    settings: SiteSettings, data_host: str, kept: Mapping[str, socket.socket], quiet_runs: int = 0
) -> GatewaySettings:
    """``data_host``: where other sites call; empty: nowhere.

    ``kept``: open sockets for applications (``persistent_listeners``).

    ``quiet_runs``: of the ``WorkerPlan``.
    """
    serving, listen = settings.serving, settings.listen
    chain = key = ""
    if listen.http_certificate is not None and listen.http_key is not None:
        chain, key = str(listen.http_certificate), str(listen.http_key)
    limits = GatewayLimits(
        request_bytes_max=serving.request_bytes_max,
        queue_max_s=serving.queue_max_s,
        text_max_s=serving.text_max_s,
        weights=tuple(map(read_share, serving.shares)),
        is_token_required=listen.http_tokens != "never",  # ``Applications`` may exempt this machine's programs
        server_name=serving.server_name,
        quiet_runs=quiet_runs,
    )
    descriptors = {name: sock.fileno() for name, sock in kept.items()}
    public_host = host_of_public_url(listen.public_url or "")
    return GatewaySettings(
        identity_dir=str(settings.identity_dir),
        blob_dir=str(settings.blobs_dir),
        limits=limits,
        http_host=listen.http_host,
        http_port=listen.http_port,
        http_names=(*listen.http_names, public_host) if public_host else listen.http_names,
        public_url=listen.public_url or "",
        http_certificate=chain,
        http_key=key,
        http_fd=descriptors.get(HTTP),
        grpc_port=listen.grpc_port or None,
        grpc_fd=descriptors.get(GRPC),
        metrics_port=listen.metrics_port or None,
        data_host=data_host,
        data_port=listen.data_port,
        audit_journal=str(settings.audit_journal),
        tensors_dir=str(settings.tensors_dir),
        calls_socket=str(settings.calls_socket),
        streams_socket=str(settings.streams_socket),
        learning_socket=str(settings.learning_socket),
        collected=tuple(dataset.collect for dataset in settings.datasets.values() if dataset.collect),
        person_fields=person_fields(settings),
        recent_log=str(settings.recent_log),
        collector=settings.tracing.collector or "",
        trace_share=settings.tracing.share,
        blob_bytes_per_s=serving.blob_bytes_per_s,
        relay_bytes_per_s=settings.relay.bytes_per_s,
    )
