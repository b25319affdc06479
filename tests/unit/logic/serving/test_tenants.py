"""A token's name means one tenant at all sites, and a claimed name never means that one."""

import pytest

from agent.foundation.errors import UsageError
from agent.logic.serving.admission import Admission
from agent.logic.serving.fair_queue import NO_SALT, Priority
from agent.logic.serving.tenants import Tenants, has_room
from agent.wire.documents.application import ApplicationEntry
from agent.wire.gateway_control_messages import ApplicationToken


def make_tenants(shares=()):
    tenants = Tenants(b"secret", shares)
    tokens = [ApplicationToken("till", b"1", (), 0.0, is_fleet=True), ApplicationToken("app", b"2", (), 0.0)]
    tenants.set_applications(tokens, {"voice": ApplicationEntry("application", "voice", share=10)})
    return tenants


@pytest.mark.parametrize(
    ("told", "account", "tenant"),
    [
        ("voice", "voice", "voice"),
        ("till", "till", "till"),
        ("app", "app", "app@tower"),
        ("app@shop", "app", "app@shop"),
        ("~voice", "", "~voice@tower"),
        ("+voice", "", "+voice@tower"),
        ("site shop", "", "site shop"),
        (None, "", "site tower"),
    ],
)
def test_only_names_of_the_catalog_mean_the_same_at_another_site(told, account, tenant):
    assert make_tenants().identify_forwarded("site tower", told) == ("site tower", account, tenant)


@pytest.mark.parametrize("told", ["", "local", "~~a", "a@b@c", "a" * 65, 'a"'])
def test_a_malformed_tenant_is_refused(told):
    with pytest.raises(UsageError, match="is not a tenant"):
        make_tenants().identify_forwarded("site tower", told)


def test_a_claimed_name_gets_nothing_of_the_token_with_that_name():
    tenants = make_tenants()
    claimed = tenants.identify_claim("voice")
    assert claimed == ("~voice", "", "~voice")
    assert tenants.find_weight(claimed.tenant) == 1
    assert tenants.find_weight("voice") == 10
    assert tenants.make_salt(claimed.tenant) != tenants.make_salt("voice")
    assert tenants.identify_claim("camera").application == "camera"


def admit_forwarded(sender, told):
    tenants = make_tenants([("camera", 4), ("site paris", 2)])
    application, _, tenant = tenants.identify_forwarded(sender, told)
    admission = Admission(queue_max_s=1, waiting_max=9, tenants=tenants)
    return admission.admit(b"k", tenant, Priority.NORMAL, runners=1, left_s=9, application=application).turn


@pytest.mark.parametrize(("told", "weight"), [("~camera", 4), ("+camera", 4), ("app", 1), (None, 1), ("voice", 10)])
def test_the_share_of_a_name_applies_to_forwarded_requests(told, weight):
    assert admit_forwarded("site lyon", told).weight == weight


def test_a_site_with_a_share_has_one_queue_but_separate_caches():
    senders = [None, "app", "till", "~camera", "app@shop", "site shop"]
    turns = [admit_forwarded("site paris", told) for told in senders]
    assert {(turn.application, turn.weight) for turn in turns} == {(turns[0].application, 2)}
    assert len({turn.cache_salt for turn in turns}) == len(senders)
    assert admit_forwarded("site paris", "till").cache_salt == admit_forwarded("site lyon", "till").cache_salt
    assert admit_forwarded("site paris", "voice") == admit_forwarded("site lyon", "voice")


def test_a_share_in_the_settings_overrides_the_entry():
    assert make_tenants([("voice", 3)]).find_weight("voice") == 3


def test_a_salt_depends_on_the_secret():
    assert Tenants(b"a").make_salt("voice") != Tenants(b"b").make_salt("voice")
    assert Tenants(b"a").make_salt("local") == NO_SALT


def test_a_site_is_shared_once_a_second_tenant_has_come_or_has_a_token():
    alone = Tenants(b"")
    alone.note("local")
    assert not alone.are_several
    alone.note("~camera")
    assert alone.are_several
    expecting = make_tenants()
    expecting.note("till")
    assert expecting.are_several


def test_a_full_limit_still_admits_tenants_with_few_requests():
    assert has_room(127, 127, 128)
    assert not has_room(128, 8, 128)
    assert has_room(143, 7, 128)
    assert not has_room(144, 0, 128)
