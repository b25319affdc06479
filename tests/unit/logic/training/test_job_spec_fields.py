"""What counts as a job's terms; ``test_site_jobs`` shows that sites keep them."""

from dataclasses import fields, replace

from agent.logic.training.job_spec_fields import terms_digest
from agent.wire.catalog_documents import Job, Privacy

JOB = Job("j-1", "r", "d", (bytes(32),), 1, 1, 8, 0.1, 1, 3, 60.0, "", (), privacy=Privacy(secure_sum=True))


def test_the_digest_is_the_same_in_every_release() -> None:
    assert terms_digest(JOB).hex()[:16] == "ff43c80b52c79305"


def test_every_number_is_a_term_but_those_that_pausing_and_cancelling_change() -> None:
    def idle(of, changed) -> set[str]:
        numbers = {
            field.name: value for field in fields(of) if isinstance(value := getattr(of, field.name), int | float)
        }
        others = {name: type(value)(value + 1 if value is not True else 0) for name, value in numbers.items()}
        return {
            name
            for name, value in others.items()
            if terms_digest(changed(replace(of, **{name: value}))) == terms_digest(JOB)
        }

    assert idle(JOB, lambda job: job) == {
        "is_paused",
        "is_cancelled",
        "begin_by_s",
        "submitted_ms",
        "publish_if_worse",
        "is_start_altered",
        "labels_results",
        "refuses_rounding",
        "ties_once",
    }
    assert idle(JOB.privacy, lambda privacy: replace(JOB, privacy=privacy)) == set()
