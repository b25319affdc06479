"""What every site lets a publisher's key sign."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.foundation.errors import Malformed, Refused
from agent.logic.catalog.deployment_site_matching import SiteProperties, selects
from agent.logic.identity.document_signing import check_document, sign_document
from agent.logic.identity.publisher_scope import check_scope, place_beyond
from agent.logic.identity.publishers import claim, list_holders
from agent.logic.identity.submitters import own_job_id
from agent.logic.site.code_permission import CodePermission
from agent.wire.catalog_documents import Deployment, Policy, Scope, Stamp, Submitter, UnknownDocument
from agent.wire.documents.applied_file import AppliedFile
from agent.wire.documents.fallback import Fallback
from agent.wire.model_kinds import ADAPTER, UPSTREAM
from tests.unit.logic.identity.publisher_keys import INVITATION, OTHER, TEAM, author, fraud, public
from tests.unit.logic.site.sites_of_one_cluster import a_job, deployment, model

AT_MS = 1_000_000
PUBLISHER = fraud(sites=("berlin", "paris"), may_submit_jobs=True, uses=("public",), upstreams=("gpu",))
JOB = replace(a_job(own_job_id("train-00000001", author(TEAM))), publish="fraud-a", deploy_sites=("paris",))
VERSION = model(name="fraud-a")


def check(body, publisher=PUBLISHER, key=TEAM, at_ms=AT_MS, claims=()):
    return check_document(sign_document(key, Stamp(at_ms, 0), body), {}, (), list_holders([publisher], claims))


@pytest.mark.parametrize(
    "body",
    [
        VERSION,
        replace(VERSION, is_retired=True),
        VERSION.as_kind(UPSTREAM, "gpu/llama"),
        replace(VERSION.as_kind(ADAPTER), base="public:1"),
        deployment(name="fraud-a", sites=("berlin",)),
        replace(deployment(name="fraud-a", sites=("berlin", "paris")), replicas=1, is_active=False),
        Fallback("fallback", "fraud-a", "fraud-a", "fraud-b"),
        Fallback("fallback", "fraud-a", "fraud-a", "public"),
        AppliedFile("file", "fraud", "fleet.toml"),
        AppliedFile("file", "fraud-test", "fleet.toml"),
        JOB,
        replace(JOB, publish_as="adapter", publish_base="public:1"),
        replace(JOB, publish="", deploy_sites=()),
    ],
)
def test_documents_within_the_scope_are_valid(body):
    assert check(body) == body


@pytest.mark.parametrize(
    ("body", "text"),
    [
        (model(name="ads"), "change the model ads"),
        (model(name="Fraud-a"), "change the model Fraud-a"),
        (model(name="public"), "change the model public"),
        (VERSION.as_kind(UPSTREAM, "paid/gpt"), "upstream paid"),
        (replace(VERSION.as_kind(ADAPTER), base="ads:1"), "an adapter of ads"),
        (replace(VERSION, published_ms=AT_MS + 3_600_000), "dated later"),
        (deployment(name="ads", sites=("berlin",)), "change the model ads"),
        (deployment(name="fraud-a"), "at every site"),
        (deployment(name="fraud-a", sites=("berlin", "rome")), "at rome"),
        (replace(deployment(name="fraud-a"), replicas=1, replicas_max=2), "at every site"),
        (replace(deployment(name="fraud-a"), is_active=False), "at every site"),
        (Fallback("fallback", "fraud-a", "fraud-a", "ads"), "fall back to ads"),
        (Fallback("fallback", "ads", "ads", "fraud-a"), "change the model ads"),
        (Fallback("fallback", "ads", "fraud-a", "fraud-b"), "fallback of ads"),
        (AppliedFile("file", "ads", "fleet.toml"), "a file with the name"),
        (replace(JOB, publish="ads"), "change the model ads"),
        (replace(JOB, publish_as="adapter", publish_base="ads:1"), "an adapter of ads"),
        (replace(JOB, deploy_sites=()), "at every site"),
        (replace(JOB, id="train-00000001"), "another key has submitted"),
        (Policy("policy", "fraud-a", ("DE",)), "the kind policy"),
        (Scope("scope", "fraud-a", (), ()), "the kind scope"),
        (Submitter("submitter", "fraud-a", public(OTHER)), "the kind submitter"),
        (replace(PUBLISHER, models=("*",)), "the kind publisher"),
        (claim(public(TEAM), public(OTHER)), "the kind claim"),
    ],
)
def test_documents_beyond_the_scope_are_refused(body, text):
    with pytest.raises(Refused, match=text):
        check(body)


def test_a_kind_of_a_newer_release_is_refused():
    holder = next(list_holders([PUBLISHER], ()))
    with pytest.raises(Refused, match="the kind future"):
        check_scope(holder, UnknownDocument("future", "fraud-a"))


def test_jobs_need_the_permission_and_publish_only_at_named_sites():
    with pytest.raises(Refused, match="submit training jobs"):
        check(JOB, replace(PUBLISHER, may_submit_jobs=False))
    with pytest.raises(Refused, match="region or tier"):
        check(JOB, replace(PUBLISHER, regions=("north",)))


def test_only_documents_stamped_before_the_expiry_are_valid():
    expiring = replace(PUBLISHER, expires_at_s=AT_MS // 1000)
    assert check(VERSION, expiring, at_ms=AT_MS - 1) == VERSION
    with pytest.raises(Refused, match="expired"):
        check(VERSION, expiring)
    with pytest.raises(Refused, match="was removed"):
        check(VERSION, replace(PUBLISHER, is_active=False), at_ms=0)


def test_an_invitation_signs_only_its_claim_and_only_in_time():
    invited, accepted = fraud(INVITATION, claim_by_s=2000), claim(public(INVITATION), public(TEAM))
    assert check(accepted, invited, INVITATION) == accepted
    assert check(VERSION, invited, claims=[accepted]) == VERSION
    for body, key, at_ms, text in (
        (VERSION, TEAM, AT_MS, "not an admin"),
        (VERSION, INVITATION, AT_MS, "only the invitation"),
        (accepted, INVITATION, 2_000_000, "expired"),
        (claim(public(OTHER), public(TEAM)), INVITATION, AT_MS, "for itself"),
    ):
        with pytest.raises(Refused, match=text):
            check(body, invited, key, at_ms)


def test_an_admin_cannot_sign_a_claim_or_misname_a_publisher():
    signed = sign_document(OTHER, Stamp(1, 0), claim(public(INVITATION), public(TEAM)))
    with pytest.raises(Refused, match="only the key of an invitation"):
        check_document(signed, {author(OTHER): OTHER.public_key()})
    with pytest.raises(Malformed, match="does not belong"):
        sign_document(OTHER, Stamp(1, 0), replace(PUBLISHER, key=public(OTHER)))


def test_a_publishers_code_needs_approval_where_that_of_admins_does_not():
    code = replace(VERSION, is_code=True)
    permission = CodePermission({}, lambda _: None, of_models="signers")
    assert not permission.model_lacks_approval(code)
    assert permission.model_lacks_approval(check(code))


def some(*names):
    return st.lists(st.sampled_from(names), unique=True).map(tuple)


PLACES = st.fixed_dictionaries({"sites": some("a", "b"), "regions": some("n", "s"), "tiers": some("edge", "core")})


@given(PLACES, PLACES)
def test_a_deployment_is_allowed_exactly_if_it_can_select_no_other_site(granted, chosen):
    wanted, everything = Deployment("m", "1", **chosen), Deployment("m", "1", **granted)
    sites = [
        SiteProperties(name, region, tier, "DE")
        for name in "abc"
        for region in "nsw"
        for tier in ("edge", "regional", "core")
    ]
    is_within = all(selects(everything, (), site, ()) for site in sites if selects(wanted, (), site, ()))
    assert is_within == (not place_beyond(fraud(**granted), wanted))
