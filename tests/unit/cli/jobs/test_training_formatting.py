"""What ``atoll job show`` and ``job watch`` print of a large job's training."""

from agent.cli.jobs.training_formatting import site_in_words
from agent.wire.answers.jobs import SiteFigures

ID = "digits-00000001"


def figures(sites, **more):
    rates = {"train_loss": 2.5, "unit": "tokens", "per_s": 41234.5, "training_share": 0.5}
    rows = [{**rates, "name": name, "training_share": at / len(sites)} for at, name in enumerate(sites)]
    return {**rates, "round_s": 300.0, "step": 500_000, "epochs_done": 1.25, "sites": rows, **more}


def test_a_job_of_200_sites_and_5000_rounds_fits_a_few_screens(canned, atoll, monkeypatch):
    names = [f"site-{number}" for number in range(200)]
    small = canned.job

    async def job(name, **_page):
        shown = await small(name)
        counted = [{"site": "ab", "name": site, "samples": 10, "update": "ef", "loss": 2.0} for site in names]
        row = {**shown["rounds_done"][0], "counted": counted, "training": figures([])}
        row["left_out"] = [{"site": "ab", "name": site, "reason": "late"} for site in names]
        shown |= {"round": 5000, "rounds": 10_000, "epochs": 2, "epochs_done": 1.25, "training": figures(names)}
        shown["participants"] = [{"site": "ab", "name": site, "state": "training", "reason": ""} for site in names]
        shown["participants"][150] |= {"state": "withdrawn", "reason": "its disk is full"}
        shown["rounds_done"] = [{**row, "round": number} for number in range(4976, 5001)]
        return shown

    monkeypatch.setattr(canned, "job", job)
    printed = atoll("job", "show", ID).out
    lines = printed.splitlines()
    assert len(lines) < 120
    assert max(map(len, lines)) < 200
    assert ", round 5000, election" in lines[0]
    assert "step 500,000, epoch 1.25/2, training loss 2.5000, 41,234 tokens/s, training 50% of the time" in lines[1]
    for part in ("200 sites (2000)", "site-0 ", "site-199 ", "(180 more", "its disk is full", "199 sites"):
        assert part in printed


def test_what_is_not_measured_is_not_printed_as_zero(canned, atoll):
    unknown = dict.fromkeys(("train_loss", "unit", "per_s", "step", "epochs_done"))
    canned.job_troubles = {"training": figures([], **unknown)}
    assert atoll("job", "show", ID).out.splitlines()[1] == "last rounds: training 50% of the time"


def test_where_the_time_goes_is_shown_for_the_sites_that_have_measured_it(canned, atoll):
    training = figures(["oslo", "rome"], hint="try overlap")
    shares = {"evaluating": 0.1, "parameters": 0.02, "data": 0.0, "result": 0.37, "other": 0.01}
    training["sites"][1]["time_shares"] = shares
    canned.job_troubles = {"training": training}
    lines = [" ".join(line.split()) for line in atoll("job", "show", ID).out.splitlines()]
    assert {"oslo 0% - - - - -", "rome 50% 10% 2% 0% 37% 1%", "hint: try overlap"} < set(lines)
    assert site_in_words(SiteFigures.read(training["sites"][1]))[-1] == (
        "(evaluating 10%, loading and writing 2%, waiting for the result 37%, other 1%)"
    )
