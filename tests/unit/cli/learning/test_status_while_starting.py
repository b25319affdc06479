"""``atoll learning status`` before the site's data sets are open."""

from unittest.mock import Mock

from agent.cli.learning import status


def test_a_data_set_that_has_not_reported_is_named(monkeypatch, capsys):
    answer = {"site": "shop", "datasets": [], "unreported": ["door"]}
    monkeypatch.setattr(status, "admin_client", lambda _: Mock(get=Mock(return_value=answer)))
    status.status(Mock(model="", json=False, fleet=False))
    assert "No figures of door yet" in capsys.readouterr().out
