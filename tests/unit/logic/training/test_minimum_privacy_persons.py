"""The site decides what a person is, and no older site can mistake a job for persons for one that protects rows."""

from dataclasses import replace

import msgpack
import pytest

from agent.features.privacy.logic.budget.accountant import NOTHING, gaussian
from agent.features.privacy.logic.budget.ledger import Account, Ledger
from agent.foundation.errors import Malformed
from agent.logic.training.minimum_privacy import MinimumPrivacy, floor_refusal
from agent.wire.capability_levels import Capability
from agent.wire.catalog_documents import ContinuousJob, Privacy, ProtectedJob, Repeat, UnknownDocument
from agent.wire.documents.kinds import BODIES, capability_for_job
from agent.wire.messagepack_codec import Tagged, unpack
from tests.unit.daemon.sites_for_outside import JOB

BUDGET = MinimumPrivacy(epsilon_total=5.0)
FOR_PERSONS = replace(BUDGET, unit="person")


@pytest.mark.parametrize(
    ("floor", "person", "unit", "column", "told"),
    [
        (FOR_PERSONS, "patient", "record", "Patient", ""),
        (FOR_PERSONS, "patient", "site", "", ""),
        (FOR_PERSONS, "patient", "record", "", 'use group_column = "patient"'),
        (FOR_PERSONS, "patient", "shard", "visit", 'use group_column = "patient"'),
        (MinimumPrivacy(), "patient", "record", "visit", 'use group_column = "patient"'),
        (BUDGET, "patient", "record", "", ""),
        (BUDGET, "", "record", "patient", ""),
        (BUDGET, "", "shard", "diagnosis", "has not said what a person is"),
        (MinimumPrivacy(), "", "shard", "patient", ""),
    ],
)
def test_a_job_must_group_by_the_sites_column(floor, person, unit, column, told):
    why = floor_refusal(replace(JOB, privacy=Privacy(epsilon=1.0, unit=unit, group_column=column)), floor, person)
    assert told in why
    assert bool(why) == bool(told)


@pytest.mark.parametrize("repeat", [None, Repeat(10, 1.0, 5)])
def test_older_sites_cannot_read_a_job_that_protects_persons(repeat):
    job = replace(JOB, privacy=Privacy(epsilon=1.0, group_column="patient"), repeat=repeat)
    older = Tagged({12: ProtectedJob, 20: ContinuousJob}, UnknownDocument)
    assert (BODIES.unpack(BODIES.pack(job)), capability_for_job(job)) == (job, Capability.PERSONS)
    with pytest.raises(Malformed):
        older.unpack(BODIES.pack(job))
    with pytest.raises(Malformed, match="older sites would ignore"):
        BODIES.unpack(older.pack(ContinuousJob(job) if repeat else ProtectedJob(job)))


@pytest.mark.parametrize("unsettled", [[], [gaussian(4.0)]])
def test_an_account_of_an_earlier_release_keeps_its_cost_and_protects_a_record(unsettled):
    stored = msgpack.packb(["a", "epsilon 1", 1.0, 2.0, 3, 4, 0, gaussian(4.0), NOTHING, False, False, *unsettled])
    ledger = Ledger("d", {"a": unpack(Account, stored)}, FOR_PERSONS, bool, 3.0, person="patient")
    assert (ledger.spent(), ledger.unit_of(ledger.accounts.values())) == (gaussian(4.0), "record")
