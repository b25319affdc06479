"""What the client prints while it waits."""

from agent.client.progress import Progress, RowProgress


def test_only_a_reason_that_lasts_is_printed_and_only_once(capsys):
    progress = Progress(is_quiet=False)
    for now, reason in enumerate(["electing", "", *["waiting for 2 sites"] * 9, *["waiting for 1 sites"] * 9]):
        progress.explain(reason, now)
    assert capsys.readouterr().out == "waiting for 2 sites\n"


def test_rows_are_counted_only_in_a_long_wait_and_in_few_lines(capsys):
    progress = RowProgress(Progress(is_quiet=False), 1000, now=0)
    progress.add(500, now=0.5)
    assert not capsys.readouterr().out
    for _ in range(500):
        progress.add(1, now=2)
    lines = capsys.readouterr().out.splitlines()
    assert (len(lines), lines[-1]) == (11, "[####################] row 1000/1000")
