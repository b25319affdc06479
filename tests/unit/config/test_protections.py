"""What the newest documents tighten applies ahead of their rollout; what they loosen does not."""

import pytest

from agent.config.layers import layered, parse_own
from agent.config.live_settings import running_after
from agent.config.origins import with_origins
from agent.config.protections import protected, strictness_rules
from agent.logic.upgrades.settings_state import SettingsState
from tests.settings_documents import document, settings

OWN = parse_own('[fleet]\ndelegate = ["*"]\npaths = ["/srv"]\n')
SALES = 'datasets.sales.path = "/srv/sales.csv"\n'
ALICE, BOB = (f'"{name}={digit * 64}"' for name, digit in (("alice", "1"), ("bob", "2")))
PERSONS = f'{SALES}datasets.sales.person = "id"\ndatasets.sales.privacy.epsilon_total = 3.0\ndatasets.sales.privacy.'
LOOSE_AND_TIGHT = {
    "datasets.*": (SALES, ""),
    "datasets.*.code": ('"signers"', '"approved"'),
    "datasets.*.jobs": ('["a", "b"]', '["a"]'),
    "datasets.*.models": ('["*"]', '["till"]'),
    "datasets.*.statistics": ('["*"]', '["price"]'),
    "datasets.*.trees": ('["price", "age"]', '["price"]'),
    "datasets.*.residency": ("[]", '["DE"]'),
    "datasets.*.privacy.secure_sum": ("false", "true"),
    "datasets.*.privacy.sites_min": ("2", "3"),
    "datasets.*.privacy.against_code": ("false", "true"),
    "datasets.*.privacy.delta": ("1e-4", "1e-6"),
    "datasets.*.privacy.epsilon_total": ("8.0", "2.0"),
    "datasets.*.privacy.colluders": ("1", "2"),
    "datasets.*.privacy.rows_min": ("10", "20"),
    "datasets.*.privacy.persons_min": tuple(f"{PERSONS}persons_min = {least}" for least in (10, 20)),
    "datasets.*.privacy.unit": tuple(f'{PERSONS}unit = "{unit}"' for unit in ("record", "person")),
    "sources.*": ('sources.door.url = "rtsp://camera/1"', ""),
    "sinks.*": ('sinks.shop.url = "mqtt://broker/a"', ""),
    "sinks.*.public": (
        'sinks.shop = {url = "mqtt://broker/a", jurisdiction = "DE", public = true}',
        'sinks.shop = {url = "mqtt://broker/a", jurisdiction = "DE"}',
    ),
    "review": (f"review.reviewers = [{ALICE}, {BOB}]", f"review.reviewers = [{ALICE}]"),
    "training.enabled": ("true", "false"),
    "training.shared.jobs": ('["*"]', "[]"),
    "training.code.update_mib": ("200", "1"),
    "training.code.processes": ("2", "1"),
    "training.code.nccl": ("true", "false"),
    "training.code.compile": ("true", "false"),
    "serving.code.allowed": ('"approved"', '"none"'),
    "serving.batch_models": ('["*"]', "[]"),
    "listen.http_tokens": ('"auto"', '"always"'),
    "page.viewers": (f"[{ALICE}]", "[]"),
    "network.relay_in": ('["DE", "FR"]', '["DE"]'),
    "upstreams.*": ('upstreams.big.url = "https://example.com/v1"\nupstreams.big.public = true', ""),
    "log.level": ('"debug"', '"info"'),
}


def running(passed, newest, orphan=None, own=OWN):
    orphans = None if orphan is None else (document(settings(orphan)),)
    state = SettingsState(newest=(document(settings(newest)),), with_orphans=orphans)
    return protected(own, [settings(passed)], state)


def alone(text):
    found = layered(OWN, [settings(text)])
    assert not found.refused
    return found.settings


@pytest.mark.parametrize("rule", sorted(strictness_rules().keys() - {"datasets.*.query", "datasets.*.person"}))
def test_a_tighter_value_applies_at_once_and_a_looser_one_waits(rule):
    loose, tight = (
        text if " = " in LOOSE_AND_TIGHT[rule][0] else f"{SALES}{rule.replace('*', 'sales')} = {text}"
        for text in LOOSE_AND_TIGHT[rule]
    )
    assert alone(loose) != alone(tight)
    assert running(loose, f"{tight}\nserving.slots = 2").settings == alone(tight)
    assert running(tight, loose).settings == alone(tight)
    assert running_after(alone(loose), alone(tight)) == alone(tight), "all sites would restart for it at the same time"


def test_a_query_applies_at_once_unless_it_is_for_another_file():
    before, after = (f'datasets.a.path = "/srv/a.db"\ndatasets.a.query = "{column}"' for column in "xy")
    assert running(before, after).settings == alone(after)
    assert running(before, after.replace("a.db", "b.db")).settings == alone(before)


@pytest.mark.parametrize("other", ["serving.of_a_later_release = 1", 'log.level = "debug"'])
def test_a_key_that_the_site_refuses_holds_up_no_floor(other):
    own = parse_own('[fleet]\ndelegate = ["datasets"]\npaths = ["/srv"]\n')
    layers = running(SALES, f"{SALES}datasets.sales.privacy.secure_sum = true\n{other}", own=own)
    shown = {origin["key"]: origin for origin in with_origins(layers, is_for_operator=True)}
    floor = shown["datasets.sales.privacy.secure_sum"]
    assert (floor["value"], floor["origin"]) == (True, "settings.shops")


def test_a_table_that_the_site_refuses_does_not_count_as_withdrawn():
    assert running(SALES, 'datasets.sales.path = "/elsewhere.csv"').settings == alone(SALES)


def test_the_file_wins_as_it_does_over_any_document():
    own = parse_own("training.enabled = true")
    assert running("", "training.enabled = false", own=own).settings.training.enabled


def test_a_removed_admins_document_keeps_its_restrictions_and_allows_nothing():
    valid = f'{SALES}datasets.sales.jobs = ["a"]'
    orphan = f'{SALES}datasets.sales.jobs = ["b"]\nlisten.http_tokens = "always"\ndatasets.more.path = "/srv/more.csv"'
    assert running(valid, valid, orphan).settings == alone(f'{valid}\nlisten.http_tokens = "always"')


def test_allowing_no_foreign_relay_is_stricter_than_allowing_one():
    loose, tight = 'network.relay_in = ["US"]', "network.relay_in = []"
    assert running(tight, loose).settings.network.relay_in == ()
    assert running(loose, tight).settings.network.relay_in == ()
