"""A program that cannot enforce limits lets no model's code spend an application's tokens."""

import pytest

from agent.foundation.errors import Busy
from agent.gateway.core.limit_stage import LimitStage
from agent.wire.documents.application import ApplicationEntry


def make_stage(**limits):
    stage = LimitStage()
    stage.set_entries({"shop": ApplicationEntry("application", "shop", **limits)})
    return stage


@pytest.mark.parametrize("key", ["tokens_per_minute", "tokens_per_day", "tokens_per_month"])
def test_calls_under_a_limit_of_tokens_are_refused_although_another_site_has_admitted_the_request(key):
    with pytest.raises(Busy, match="cannot enforce the limits of application shop"):
        make_stage(**{key: 1000}).limit_calls("shop", None)


def test_a_limit_of_requests_does_not_concern_calls():
    assert make_stage(requests_per_day=10).limit_calls("shop", None) is None
