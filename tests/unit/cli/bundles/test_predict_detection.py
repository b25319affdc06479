"""A function ``predict`` is neither ignored nor served on a guess."""

import pytest

from agent.cli.bundles.predict_detection import has_predict
from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import SourceFile

ANSWER = "def predict(model, inputs):\n    return {'y': model(inputs['x'])}\n"


def detected(source, wanted=None):
    main = SourceFile("main.py", source.encode())
    return has_predict(main, [main], wanted)


@pytest.mark.parametrize(
    ("source", "doubt"),
    [
        ("def predict(net, x):\n    return net(x)", "its parameters are not"),
        (f"{ANSWER}def evaluate(model, data):\n    return predict(model, data)", "the code calls it"),
        ("if True:\n    def predict(model, inputs): ...", "within another statement"),
        ("predict: object = print", "imports or assigns it"),
        ("from tools import predict", "imports or assigns it"),
    ],
)
def test_a_doubtful_function_is_refused_until_the_job_file_decides(source, doubt) -> None:
    with pytest.raises(UsageError, match="unclear whether predict") as refusal:
        detected(source)
    assert doubt in refusal.value.why
    assert detected(source, wanted=True)
    assert not detected(source, wanted=False)


def test_the_function_of_the_manual_counts() -> None:
    assert detected(ANSWER)
    assert not detected("def load(table):\n    return scaler.predict(table)")
    assert not detected("class Model:\n    def predict(self, x): ...")


def test_the_job_file_cannot_ask_for_a_function_that_is_missing() -> None:
    with pytest.raises(UsageError, match="has no such function"):
        detected("x = 1", wanted=True)
