"""Settings that are sent again change what can change, and name the rest."""

from dataclasses import replace

from agent.wire.gateway_settings import GatewayLimits, GatewaySettings
from agent.wire.live_settings import updated
from agent.wire.worker_settings import UpstreamSettings

RUNNING = GatewaySettings("/identity", "/blobs")


def test_the_same_settings_change_nothing() -> None:
    assert updated(RUNNING, replace(RUNNING)) == (RUNNING, [])


def test_live_fields_are_taken_and_the_others_are_kept_and_named() -> None:
    limits = GatewayLimits(queue_max_s=2.0, quiet_runs=1)
    wanted = replace(RUNNING, limits=limits, trace_share=0.5, grpc_port=9)
    found, refused = updated(RUNNING, wanted, "gateway")
    assert found == replace(RUNNING, limits=GatewayLimits(queue_max_s=2.0), trace_share=0.5)
    assert refused == ["gateway.limits.quiet_runs", "gateway.grpc_port"]


def test_a_table_that_gains_or_loses_an_entry_is_kept_whole() -> None:
    running = {"big": UpstreamSettings("http://a")}
    moved = {"big": UpstreamSettings("http://b")}
    assert updated(running, moved, "upstreams") == (moved, [])
    for wanted in ({}, moved | {"small": UpstreamSettings("http://c")}):
        assert updated(running, wanted, "upstreams") == (running, ["upstreams"])
