"""Only the end of an application's last token is worth a warning."""

import pytest

from agent.features.applications.daemon.token_expiry import check_expiry
from agent.wire.answers.application_tokens import TokenRow

DAY_S = 86_400


def token(days, state="valid"):
    return TokenRow.read(
        {"name": "law", "is_fleet": True, "state": state, "created_at": 0, "expires_at": days and days * DAY_S}
    )


@pytest.mark.parametrize(
    ("tokens", "day", "warnings"),
    [
        ([token(90)], 80, 0),
        ([token(90)], 85, 1),
        ([token(90, "ended")], 91, 1),
        ([token(90, "ended")], 99, 0),
        ([token(180), token(90)], 85, 0),
        ([token(None), token(90)], 85, 0),
        ([token(180, "revoked"), token(90)], 85, 1),
        ([token(1)], 0.5, 0),
    ],
)
def test_the_warning_comes_around_the_end_of_the_last_token(tokens, day, warnings):
    assert len(list(check_expiry(tokens, {"law"}, day * DAY_S))) == warnings
    assert not list(check_expiry(tokens, (), day * DAY_S))
