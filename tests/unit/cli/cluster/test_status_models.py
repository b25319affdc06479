"""``agent.cli.cluster.status_models``: models and their requests on the screen of ``atoll status``."""

from agent.cli.cluster import status
from agent.wire.answers.status import Status


def figures(count, failed=0, p50_ms=1.234):
    times = {"p50_ms": p50_ms, "p99_ms": p50_ms and 2500.0}
    return {"count": count, "per_second": count / 60, "failed": failed, "rejected": 0, **times}


def screen(canned, models, requests):
    rows = [
        dict(zip(("name", "version", "state"), row.replace(":", " ").split(), strict=True), reason="") for row in models
    ]
    lines = status.lines(Status.read(canned.state_now() | {"models": rows, **requests}))
    assert len(lines) <= 24
    first, end = (next(at for at, line in enumerate(lines) if line.startswith(word)) for word in ("requests", "job"))
    return [line[10:] for line in lines[first:end]]


def measured(total, *, has_all_models=True, **models):
    rows = [{"name": name, **row} for name, row in models.items()]
    told = {"window_s": 60.0, "age_s": 4.2, "total": total, "models": rows, "has_all_models": has_all_models}
    return {"requests": {"not_measured": "", **told}}


def test_troubled_models_come_first_and_forwarded_ones_are_named(canned):
    requests = measured(figures(722, 1), far=figures(1, 1, None), busy=figures(720), two=figures(1))
    models = ["idle:1 ready", "busy:1 ready", "two:1 ready", "two:2 loading"]
    assert screen(canned, models, requests) == [
        "722 at this site in 60 s, until 4 s ago: 12/s, p50 1.2 ms, p99 2.5 s, 1 failed",
        "two:2 loading  all versions: 0.017/s, p50 1.2 ms, p99 2.5 s, 0 failed",
        "two:1 ready",
        "far not served here  0.017/s, 1 failed",
        "busy:1 ready  12/s, p50 1.2 ms, p99 2.5 s, 0 failed",
        "idle:1 ready  no requests",
    ]


def test_what_is_unmeasured_is_not_shown_as_no_requests(canned):
    assert screen(canned, ["m:1 ready"], {}) == ["not measured: this agent is too old to tell them", "m:1 ready"]
    assert screen(canned, ["m:1 ready"], {"requests": {"not_measured": "why"}}) == ["not measured: why", "m:1 ready"]
    assert screen(canned, ["m:1 ready"], measured(figures(9), has_all_models=False))[1] == "m:1 ready"


def test_thousands_of_models_fill_the_rest_of_the_screen(canned):
    rows = screen(canned, [f"m{number}:1 ready" for number in range(5000)], measured(figures(1), m4999=figures(1)))
    assert rows[1].startswith("m4999:1 ready  0.017/s")
    assert rows[-1] == f"and {5000 - len(rows) + 2} more (--json shows all)"


def test_a_site_without_models_says_where_to_look(canned):
    assert screen(canned, [], measured(figures(0, p50_ms=None))) == [
        "none at this site in 60 s, until 4 s ago",
        "none is served here; atoll model list shows those of the cluster",
    ]
