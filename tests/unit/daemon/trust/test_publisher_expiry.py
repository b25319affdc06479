"""The warning before a publisher's key expires."""

import pytest

from agent.daemon.trust.publisher_expiry import check_expiry
from agent.logic.catalog.catalog import Catalog
from agent.logic.identity.document_signing import sign_document
from agent.wire.catalog_documents import Stamp
from tests.unit.logic.identity.publisher_keys import OTHER, fraud

DAY_S = 86_400


def warnings(publisher, day):
    catalog = Catalog([(sign_document(OTHER, Stamp(0, 0), publisher), publisher)])
    return [finding.alert_key for finding in check_expiry(catalog, day * DAY_S)]


@pytest.mark.parametrize(("day", "is_due"), [(82, False), (83, True), (96, True), (97, False)])
def test_the_warning_begins_a_week_before_the_end_and_lasts_a_week_beyond(day, is_due):
    assert warnings(fraud(expires_at_s=90 * DAY_S), day) == ["publisher expiry fraud"] * is_due


def test_removed_and_lasting_keys_cause_no_warning():
    assert warnings(fraud(expires_at_s=90 * DAY_S, is_active=False), 89) == []
    assert warnings(fraud(), 1) == []
