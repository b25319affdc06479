import tomllib

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError

JOB = """\
name = "cancer"
code = "cancer.py"
dataset = "patients"
needs = ["scikit-learn>=1.6", "numpy"]
best = "auc"

[classes]
diagnosis = ["benign", "malignant"]

[arguments]
epochs = 5
betas = [0.9, 0.99]
"""


def problems(text):
    with pytest.raises(UsageError) as caught:
        parse_job_file(tomllib.loads(text), text)
    return caught.value.why.splitlines()


@pytest.mark.parametrize(("written", "names"), [("0, 1", ["0", "1"]), ('false, true, ""', ["false", "true", ""])])
def test_classes_that_are_whole_numbers_or_booleans_need_no_quotes(written, names):
    assert parse_job_file(tomllib.loads(JOB.replace('"benign", "malignant"', written))).classes == {"diagnosis": names}


def test_code_comes_with_packages_classes_and_arguments():
    bundle = parse_job_file(tomllib.loads(JOB), JOB).bundle("cancer.py", ())
    assert bundle.needs == ("scikit-learn>=1.6", "numpy")
    assert [(classes.column, classes.names) for classes in bundle.classes] == [("diagnosis", ("benign", "malignant"))]
    assert bundle.arguments == '{"betas": [0.9, 0.99], "epochs": 5}'


def test_each_mistake_is_told_with_its_line():
    text = (
        JOB.replace("numpy", "numpy @ file:a.whl")
        .replace('"malignant"', '"benign"')
        .replace("epochs = 5", "learning-rate = 5")
        .replace("[0.9, 0.99]", "inf\nsince = 2026-01-01\nbest = 'auc!'")
        .replace('best = "auc"', 'best = "auc!"')
    )
    assert problems(text) == [
        "line 4: needs element 2 is 'numpy @ file:a.whl'; it must be a package, such as numpy>=2",
        "line 5: best is 'auc!'; it must be a metric, such as auc or -mae",
        "line 8: classes.diagnosis names a class twice",
        "line 11: arguments.learning-rate is not the name of an argument in Python",
        "line 12: arguments.betas is infinite or not a number",
        "line 13: arguments.since has a date or time; write it as text, in quotes",
    ]


def test_keys_of_code_do_not_go_with_a_recipe():
    text = JOB.replace('code = "cancer.py"', 'recipe = "mnist-2nn"').replace('"auc"', '"dice"')
    assert problems(text) == [
        "line 4: needs does nothing without code",
        "line 5: best must be one of accuracy, precision, recall, f1, auc, -loss: recipes have no other metric",
        "line 7: classes does nothing without code",
        "line 10: arguments does nothing without code",
    ]


def test_types_are_checked():
    text = JOB + '\n[types]\nid = "long"\nDiagnosis = "text"\nscan = "rgb"\nday = "date"\n'
    assert [problem.partition(": ")[2] for problem in problems(text)] == [
        "types.id is 'long'; it must be one of float32, float64, int64, text, date, excel_date, grey, rgb",
        "types.Diagnosis is also in classes, which makes it int64; remove one of them",
        "types.scan is 'rgb', which is only for the column image of a directory",
    ]
