"""Ledgers and figures for the tests of usage."""

from datetime import datetime

from agent.features.applications.logic.usage.query import read_query
from agent.wire.usage_records import LEDGER_S, QUARTER_S, Ledger

NOW = int(datetime.fromisoformat("2026-11-10T12:00Z").timestamp())
ONE = (1, 10, 2, 5, 0, 1000, 0, 1, 0, 0, 0)


def site_id(name):
    return name.encode().ljust(32, b".")


def draft(site="hub", at=NOW, *, labels=(), has_floor=False):
    return Ledger(b"", site_id(site), site, at // LEDGER_S * LEDGER_S, labels, has_floor)


def key(application="shop", at=NOW, outcome="completed"):
    return (at // QUARTER_S * QUARTER_S, application, "chat", "chat", "core", outcome)


def count(store, at=NOW, **ledger):
    store.add({draft(at=at, **ledger): {key(at=at): ONE}}, at)


def requests_in(store, **parameters):
    ids = [head.ledger.id for head in store.list_heads()]
    page = store.sum_rows(read_query(parameters, NOW), ids)
    return {group[0]: figures[0] for group, figures in page.sums}
