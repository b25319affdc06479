"""Settings for brokers that cannot work together."""

from agent.features.streams.settings.sections import SinkSection, SourceSection, problems_of_brokers


def test_a_client_id_is_refused_if_it_is_taken_at_that_broker_or_has_no_effect():
    urls = {"same": "mqtt://a/out", "other": "mqtt://b/out", "hook": "http://a/"}
    sinks = {name: SinkSection(url, client_id="x") for name, url in urls.items()}
    taken, useless = map(str, problems_of_brokers({"pumps": SourceSection("mqtt://a/in", client_id="x")}, sinks))
    assert "sinks.same needs another client_id than sources.pumps" in taken
    assert "sinks.hook.client_id is only for MQTT brokers" in useless
