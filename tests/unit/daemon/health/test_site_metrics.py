"""The site's own metrics."""

from datetime import UTC, datetime
from types import SimpleNamespace

from agent.daemon.health.site_metrics import render_site


def test_members_are_counted_with_this_site(tmp_path):
    claims = SimpleNamespace(name="rome", region="south")
    members = {number: SimpleNamespace(state=state) for number, state in enumerate(("alive", "dead"))}
    site = SimpleNamespace(
        me=b"r" * 32,
        clock_ahead_s=-1.26,
        swim=SimpleNamespace(members=lambda: members),
        identity=SimpleNamespace(claims=claims, not_after=datetime.fromtimestamp(1.8e9, UTC)),
    )
    lines = render_site(site, tmp_path).splitlines()
    assert 'atoll_members{state="alive"} 2' in lines
    assert 'atoll_members{state="dead"} 1' in lines
    assert "atoll_certificate_expiry_timestamp_seconds 1800000000" in lines
    assert "atoll_clock_ahead_seconds -1.3" in lines
    assert float(lines[-1].removeprefix("atoll_disk_free_bytes ")) > 0
