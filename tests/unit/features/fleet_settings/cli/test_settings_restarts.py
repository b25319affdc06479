"""A change of fleet settings is announced if it restarts all sites at once, or outside their windows."""

import pytest

BATCHED = 'serving.batch_models = ["a", "b"]'


@pytest.fixture
def atoll(atoll, admin_of, canned, founded):
    """The command line with an admin's key, at a site that keeps what is signed."""
    admin_of(founded)
    canned.older_sites = ["ulm"]

    def run(*words):
        canned.known = [*{body.name: body for body in canned.bodies}.values()]
        if words[0] == "rollback":
            canned.known = canned.bodies[::-1]  # its history
        return atoll("--config", founded, *words)

    return run


def apply(atoll, tmp_path, text, name="speed", command="apply"):
    (file := tmp_path / "settings.toml").write_text(f"[settings.{name}]\n{text}\n")
    done = atoll(command, file)
    assert done.code == 0 or command == "diff", done.err
    return done.err


@pytest.mark.parametrize(
    ("before", "after", "is_at_once"),
    [
        (BATCHED, 'serving.batch_models = ["a"]', True),
        (BATCHED, 'serving.batch_models = ["*"]', False),
        (BATCHED, 'log.level = "warning"', True),
        (BATCHED, f'{BATCHED}\nlog.level = "warning"', False),
        (BATCHED, f"{BATCHED}\nis_active = false", True),
        (BATCHED, f'{BATCHED}\nregions = ["north"]', True),
        (f'{BATCHED}\nsites = ["kiel"]', f'{BATCHED}\nsites = ["kiel", "bonn"]', False),
        ('network.relay_in = ["DE"]', 'network.relay_in = ["FR"]', True),
        ("training.enabled = true", "training.enabled = false", False),
    ],
)
def test_diff_and_apply_warn_if_a_tighter_value_restarts_older_sites(atoll, tmp_path, before, after, is_at_once):
    assert "restart" not in apply(atoll, tmp_path, before)
    for command in ("diff", "apply"):
        assert ("restart at the same time" in apply(atoll, tmp_path, after, command=command)) == is_at_once


def test_a_tighter_value_needs_no_warning_without_older_sites(atoll, canned, tmp_path):
    canned.older_sites = []
    apply(atoll, tmp_path, BATCHED)
    assert "restart" not in apply(atoll, tmp_path, 'serving.batch_models = ["a"]')


@pytest.mark.parametrize(
    ("terms", "is_at_once"), [("priority = 1", True), ("priority = -1", False), ('regions = ["south"]', False)]
)
def test_a_new_document_warns_only_if_it_can_displace_a_looser_one(atoll, tmp_path, terms, is_at_once):
    apply(atoll, tmp_path, f'{BATCHED}\nregions = ["north"]')
    told = apply(atoll, tmp_path, f'serving.batch_models = ["a"]\n{terms}', name="tight")
    assert ("restart at the same time" in told) == is_at_once


@pytest.mark.parametrize(
    ("before", "after", "needs_restart"),
    [
        ("serving.batch_rows_max = 8", "serving.batch_rows_max = 4", True),
        ("serving.batch_rows_max = 8", 'serving.batch_rows_max = 8\nlog.level = "error"', True),
        ('log.level = "error"', 'log.level = "warning"', False),
    ],
)
def test_a_rollback_warns_if_it_restarts_sites_outside_their_windows(atoll, tmp_path, before, after, needs_restart):
    apply(atoll, tmp_path, before)
    assert "restart" not in apply(atoll, tmp_path, after)
    done = atoll("rollback", "settings", "speed")
    assert done.code == 0
    assert ("outside their maintenance windows" in done.err) == needs_restart


@pytest.mark.parametrize(
    ("text", "is_at_once"),
    [
        ("serving.batch_rows_max = 8\nrollout.waves = [100]", True),
        ("serving.batch_rows_max = 8\nrollout.waves = [50, 100]", False),
        ('serving.batch_rows_max = 8\nrollout.waves = [100]\nsites = ["kiel"]', False),
        ('log.level = "error"\nrollout.waves = [100]', False),
    ],
)
def test_apply_warns_if_a_single_wave_restarts_all_sites(atoll, tmp_path, text, is_at_once):
    assert ("at the same time" in apply(atoll, tmp_path, text)) == is_at_once
