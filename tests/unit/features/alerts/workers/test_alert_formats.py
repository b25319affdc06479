"""Each service gets its documented form, within its limits, and text stays text."""

import html
import json
from urllib.parse import urlsplit

import pytest
from markdown_it import MarkdownIt

from agent.features.alerts.workers.alert_formats import Event, address, bodies

MARKUP = "<!channel> <@U1|bob> @everyone *a* [x](https://a.example) ```` <at>Al</at> {{DATE(2020)}} &lt; \x1b"
TEXTS = [MARKUP, "🔥" * 50_000, '"\n' * 50_000, "`" * 5000, "&" * 50_000]


def chat(form: str, text: str) -> dict:
    (body,) = bodies(form, {"site": "berlin", "state": "begun", "text": text}, (), "", 0.0)
    return body


def event(state: str, site: str = "berlin", text: str = "the disk fills up") -> Event:
    return Event("c1", site, "disk", text, "free some", state, 1e9)


def test_slack_shows_markup_as_it_is() -> None:
    body = chat("slack", MARKUP)
    assert (body["mrkdwn"], set(body["text"]) & {"<", ">"}) == (False, set())
    assert html.unescape(body["text"]) == f"Atoll, berlin: problem\n{MARKUP[:-1]} "


@pytest.mark.parametrize("text", TEXTS, ids=range(len(TEXTS)))
def test_long_texts_are_cut_to_each_limit(text: str) -> None:
    assert len(chat("slack", text)["text"]) <= 40_000
    assert len(chat("discord", text)["content"].encode("utf-16-le")) <= 2 * 2000
    assert len(json.dumps(chat("teams", text), ensure_ascii=False).encode()) < 21_000
    (trigger,) = bodies("pagerduty", {}, [event("begun", text=text[:1000])], "key", 0.0)
    assert 0 < len(trigger["payload"]["summary"].encode("utf-16-le")) <= 2 * 1024


@pytest.mark.parametrize("text", [*TEXTS, "a\n```\n@everyone"], ids=range(len(TEXTS) + 1))
def test_no_text_leaves_discords_code_block(text: str) -> None:
    body = chat("discord", text)
    assert body["allowed_mentions"] == {"parse": []}
    assert body["content"].count("```") == 2
    kinds = [token.type for token in MarkdownIt().parse(body["content"])]
    assert kinds == ["paragraph_open", "inline", "paragraph_close", "fence"]


def test_teams_gets_a_card_without_markdown_dates_or_mentions() -> None:
    (attachment,) = chat("teams", f"{MARKUP}\n\nTry: this")["attachments"]
    card = attachment["content"]
    assert set(card) == {"$schema", "type", "version", "body"}, "mentions need msteams.entities"
    runs = [run for block in card["body"] for run in block["inlines"]]
    assert {run["type"] for run in runs} == {"TextRun"}
    assert "{{" not in runs[1]["text"]
    shown = [run["text"].replace("\u200b", "") for run in runs]
    assert shown == ["Atoll, berlin: problem", f"{MARKUP[:-1]} ", "Try: this"]


def test_pagerduty_resolves_the_alert_that_it_has_triggered_and_no_other() -> None:
    events = [event("begun"), event("over", text="other words"), event("begun", "paris"), event("test")]
    sent = bodies("pagerduty", {}, events, "key", 0.0)
    actions = [body["event_action"] for body in sent]
    assert actions == ["trigger", "resolve", "trigger", "trigger", "resolve"]
    assert sent[0]["dedup_key"] == sent[1]["dedup_key"] != sent[2]["dedup_key"]
    assert sent[0]["payload"]["summary"] == "berlin: the disk fills up"


@pytest.mark.parametrize("path", ["/am", "/am/", "/am/api/v2/alerts"])
def test_alertmanager_is_named_by_its_base_or_its_endpoint(path: str) -> None:
    assert address("alertmanager", urlsplit(f"http://a{path}")).path == "/am/api/v2/alerts"
