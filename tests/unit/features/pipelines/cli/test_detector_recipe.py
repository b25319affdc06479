"""A job file with the recipe detector becomes a job with code."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from agent.cli.jobs.base_model_checks import prepared_base
from agent.cli.jobs.code_bundling import make_bundle
from agent.cli.jobs.code_recipes import lost_classes
from agent.cli.jobs.replaced_version import ReplacedVersion
from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import NEEDS_DETECTOR, SourceFile, keyword_arguments, parse_bundle, words
from agent.logic.federation.job_spec_detector_keys import METRICS
from agent.logic.serving.model_signature import signature_of_metadata

JOB = {"name": "door", "dataset": "door", "recipe": "detector", "base": "model", "classes": {"labels": ["person"]}}


def bundle(**keys):
    return make_bundle(parse_job_file(JOB | keys), Path("job.toml"))


def test_the_bundle_has_the_jobs_settings_and_a_need_that_older_sites_lack():
    code = bundle(epochs=3, repeat={"labels_new": 5})
    assert keyword_arguments(code) == {"epochs": 3, "batch": 4, "learning_rate": 1e-4}
    assert all(name in words(code) for name in METRICS)
    assert NEEDS_DETECTOR.encode() in code.packed()
    assert parse_bundle(code.packed()) == code


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"base": ""}, "needs a detector to start from"),
        ({"classes": {"label": ["person"]}}, "needs the classes that are labelled"),
        ({"classes": {"labels": ["*"]}}, "needs the classes that are labelled"),
        ({"code": "model.py"}, "code does not go with the recipe"),
        ({"processes": 2}, "processes does not go with the recipe"),
        ({"best": "accuracy"}, "best must be one of map,"),
        ({"privacy": {"epsilon": 3}}, "epsilon does not go with the recipe"),
    ],
)
def test_keys_that_the_recipe_cannot_follow_are_refused(keys, told):
    with pytest.raises(UsageError, match=told):
        parse_job_file(JOB | keys)


@pytest.mark.parametrize(("base", "told"), [("absent", "there is no directory"), (".", "ForObjectDetection")])
def test_a_base_that_is_no_detector_is_refused(tmp_path, base, told):
    (tmp_path / "config.json").write_text('{"architectures": ["ViTForImageClassification"]}')
    spec = parse_job_file(JOB | {"base": base})
    with pytest.raises(UsageError, match=told), prepared_base(spec, tmp_path / "job.toml", bundle()):
        pass


def test_the_author_is_told_of_served_classes_that_the_base_lacks():
    code = replace(bundle(), files=(SourceFile("base/config.json", b'{"id2label": {"0": "person", "1": "car"}}'),))
    metadata = {"name": "door", "versions": ["1"], "platform": "python", "inputs": [], "outputs": []}

    def warnings(*classes):
        signature = replace(signature_of_metadata(json.dumps(metadata)), notes=(("box_labels", json.dumps(classes)),))
        return lost_classes(code, ReplacedVersion("door:1", signature))

    assert warnings("person") == []
    assert "will lack classes of door:1: trolley;" in warnings("person", "trolley")[0]
