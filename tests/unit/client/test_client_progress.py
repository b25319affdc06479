"""What the client prints while it waits."""

from agent.client.progress import Progress


def test_only_a_reason_that_lasts_is_printed_and_only_once(capsys):
    progress = Progress(is_quiet=False)
    for now, reason in enumerate(["electing", "", *["waiting for 2 sites"] * 9, *["waiting for 1 sites"] * 9]):
        progress.explain(reason, now)
    assert capsys.readouterr().out == "waiting for 2 sites\n"
