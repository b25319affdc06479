"""The keys of the recipe ``trees``, and a site's permission for it."""

from dataclasses import replace

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.features.trees.logic.permission import TreesPermission, trees_refusal
from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.training.recipe_permission import recipe_refusal
from agent.wire.catalog_documents import Job, Privacy, Repeat
from agent.wire.documents.kinds import BODIES

TABLE = {"target": "Risk", "features": ["Age", "ward"]}
CLASSES = {"risk": ["low", "high"], "WARD": ["a", "b"], "unused": ["c"]}


def job(table: dict = {}, **keys: object) -> Job:  # noqa: B006 - never changed
    raw = {"name": "a", "dataset": "d", "recipe": "trees", "classes": CLASSES, "trees": TABLE | table, **keys}
    spec = parse_job_file({key: value for key, value in raw.items() if value is not None})
    return spec.job(identifier=JobId("a-00000001"), committee=())


def test_the_document_has_the_columns_and_is_closed_to_older_sites() -> None:
    found = job(types={"AGE": "float64", "other": "text"}, group_column="patient")
    assert found.trees.classes == (("risk", ("low", "high")), ("ward", ("a", "b")))
    assert (found.trees.types, found.trees.group_column) == ((("age", "float64"),), "patient")
    assert (found.rounds, found.learning_rate, found.best) == (50, 0.2, "-loss")
    assert found.is_protected
    assert BODIES.unpack(BODIES.pack(found)) == found


@pytest.mark.parametrize(
    ("table", "keys", "told"),
    [
        ({"class_weights": {"hihg": 2}}, {}, "names 'hihg', which is not among the classes"),
        ({"class_weights": {"high": "2"}}, {}, "must be a number from 0.001 to 1000"),
        ({"class_weights": {"high": 0}}, {}, "must be a number from 0.001 to 1000"),
        ({}, {"trees": None}, "needs the names of its columns"),
        ({}, {"recipe": "mnist-2nn"}, "does nothing without recipe"),
        ({"features": []}, {}, "must name each column"),
        ({"features": ["*"]}, {}, "must name each column"),
        ({"features": ["age", "RISK"]}, {}, "has the target"),
        ({"features": ["age", "Age"]}, {}, "twice"),
        ({"features": [f"{at:n>60}" for at in range(400)]}, {}, "do not fit"),
        ({"target": " "}, {}, "name of a column"),
        ({"depth": 9}, {}, "from 1 to 8"),
        ({"depth": 8, "bins": 256, "features": [f"c{at}" for at in range(99)]}, {}, "lower depth"),
        ({"depth": 8, "bins": 256}, {"rounds": 10_000}, "more than 32 MiB"),
        ({"bins": 8}, {"classes": {"ward": [*"abcdefghi"]}}, "raise trees.bins"),
        ({}, {"classes": {"risk": ["low"]}}, "at least two classes"),
        ({}, {"classes": {"risk": 3}}, "list of texts"),
        ({}, {"types": {"age": "text"}}, "trees take numbers"),
        ({}, {"rounds": 2}, "add no tree"),
        ({}, {"patience": 1}, "before its first tree"),
        ({}, {"best": "-mae"}, "best must be one of accuracy"),
        ({}, {"best": "auc", "classes": None}, "list the target under classes"),
        ({}, {"statistics": ["age"]}, "does nothing without code"),
        *(
            ({}, {key: value}, f"{key} does not go with trees")
            for key, value in (
                ("epochs", 2),
                ("batch", 32),
                ("outer", "adam"),
                ("rule", "median"),
                ("update_bits", 8),
                ("staleness_max", 1),
                ("ranges", 2),
                ("correction", "scaffold"),
                ("proximal", 0.1),
            )
        ),
        ({}, {"privacy": {"epsilon": 3.0}}, "epsilon does not go with trees"),
    ],
)
def test_what_cannot_work_is_refused_with_the_reason(table: dict, keys: dict, told: str) -> None:
    with pytest.raises(UsageError, match=told):
        job(table, **keys)


def test_a_site_sends_histograms_only_of_the_columns_that_its_operator_lists() -> None:
    assert 'trees = ["*"] in [datasets.d]' in trees_refusal(job(), ())
    assert "column 'ward'" in trees_refusal(job(), ("age", "risk"))
    assert "column 'day'" in trees_refusal(job(time_column="day"), ("age", "risk", "ward"))
    assert trees_refusal(job(), ("AGE", "risk", "ward")) == trees_refusal(job(), ("*",)) == ""
    assert trees_refusal(replace(job(), trees=None), ()) == ""


def test_a_site_refuses_trees_that_claim_to_add_noise() -> None:
    assert "no noise" in trees_refusal(replace(job(), privacy=Privacy(epsilon=1.0)), ("*",))


def test_a_site_refuses_secure_sums_of_trees_that_repeat() -> None:
    standing = replace(job(), repeat=Repeat(1, 0.0, 9))
    assert trees_refusal(standing, ("*",)) == ""
    assert "difference of two sums" in trees_refusal(replace(standing, privacy=Privacy(secure_sum=True)), ("*",))


@pytest.mark.parametrize("keys", [{"recipe": "trees"}, {"recipe": "mnist-2nn", "trees": TABLE}])
def test_a_program_without_the_recipe_refuses_its_job_files(keys: dict) -> None:
    with pytest.raises(UsageError, match="built without the recipe 'trees'"):
        parse_job_spec({"name": "a", "dataset": "d", **keys})


@pytest.mark.parametrize("recipe", ["trees", "mnist-2nn"])
def test_a_site_needs_the_permission_for_every_job_with_trees_whatever_its_recipe_is_called(recipe: str) -> None:
    found = replace(job(), recipe=recipe)
    assert "built without the recipe 'trees'" in recipe_refusal(found, {})
    assert "its operator can allow" in recipe_refusal(found, {"trees": TreesPermission({"other": ("*",)})})
    assert recipe_refusal(found, {"trees": TreesPermission({"d": ("*",)})}) == ""
