"""This month's traffic, over restarts and the end of a month."""

import asyncio
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from agent.daemon.mesh import monthly_traffic
from agent.daemon.mesh.monthly_traffic import MonthlyTraffic
from agent.drivers.mesh.traffic import TrafficBytes
from agent.foundation.errors import StoreFault

DECEMBER, JANUARY = datetime(2026, 12, 31, tzinfo=UTC), datetime(2027, 1, 1, tzinfo=UTC)


def test_the_sum_goes_on_after_a_restart_and_begins_anew_with_the_month():
    read = [TrafficBytes(10, 20)]
    first = MonthlyTraffic("", lambda: read[0], lambda: DECEMBER)
    assert first.summary() == {"month": "2026-12", "sent_bytes": 10, "received_bytes": 20}
    read[0] = TrafficBytes(11, 25)
    stored = first.packed()

    read[0], now = TrafficBytes(5, 5), [DECEMBER]
    again = MonthlyTraffic(stored, lambda: read[0], lambda: now[0])
    assert again.summary() == {"month": "2026-12", "sent_bytes": 16, "received_bytes": 30}
    assert 'atoll_mesh_bytes_total{direction="sent"} 5\n' in again.metrics()
    read[0], now[0] = TrafficBytes(7, 6), JANUARY
    assert again.summary() == {"month": "2027-01", "sent_bytes": 2, "received_bytes": 1}


def test_a_row_that_is_no_sum_counts_as_none():
    read = MonthlyTraffic("2026-12 x 1", lambda: TrafficBytes(1, 2), lambda: DECEMBER)
    assert read.packed() == "2026-12 1 2"


def test_a_full_disk_stops_neither_the_sums_nor_the_site(monkeypatch):
    class Store:
        commits = 0

        async def commit(self, _):
            self.commits += 1
            if self.commits == 1:
                raise StoreFault("the disk is full", is_fatal=False)
            raise asyncio.CancelledError  # as the end of the site

    monkeypatch.setattr(monthly_traffic, "KEEP_S", 0.0)
    monkeypatch.setattr(monthly_traffic, "CHECK_S", 0.0)
    traffic, store = MonthlyTraffic("", lambda: TrafficBytes(1, 2), lambda: DECEMBER), Store()
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(traffic.keep(store))
    assert store.commits == 2


async def test_a_download_is_on_disk_within_seconds_and_an_idle_site_writes_nothing():
    read, store = [TrafficBytes(10, 20)], AsyncMock()
    keeping = asyncio.create_task(MonthlyTraffic("", lambda: read[0], lambda: DECEMBER).keep(store, is_metered=True))
    await asyncio.sleep(5)
    store.commit.assert_not_called()
    read[0] = TrafficBytes(10, 500_000)
    await asyncio.sleep(3)
    keeping.cancel()
    (write,) = store.commit.call_args_list
    assert "2026-12 10 500000" in str(write)


def test_the_allowance_has_one_alert_before_it_is_used_up_and_another_after():
    traffic = MonthlyTraffic("2026-12 30000000 60000000", lambda: TrafficBytes(0, 0), lambda: DECEMBER)
    assert traffic.allowance_check(0) == []
    ample, scarce, spent = (traffic.allowance_check(allowance_mb)[0] for allowance_mb in (200, 100, 90))
    assert (ample.severity, scarce.severity, spent.severity) == ("ok", "advice", "problem")
    assert scarce.alert_key != spent.alert_key
