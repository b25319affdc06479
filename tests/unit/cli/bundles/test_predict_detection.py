"""A function ``predict`` that released code has for its own use stays that."""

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
        ("def predict(net, x):\n    return net(x)", "its arguments are not"),
        (f"{ANSWER}def evaluate(model, data):\n    return predict(model, data)", "the code calls it"),
        ("def predict(model, inputs):\n    return model(inputs).argmax(1)", "uses inputs as a tensor"),
        ("def predict(model, inputs):\n    return [model(one) for one in inputs.split(8)]", "uses inputs as a tensor"),
        ("from tools import predict", "imports or assigns it"),
    ],
)
def test_a_doubtful_function_counts_only_if_the_job_file_says_so(source, doubt, capsys) -> None:
    assert not detected(source)
    assert doubt in capsys.readouterr().err
    assert detected(source, wanted=True)
    assert not detected(source, wanted=False)
    assert not capsys.readouterr().err


def test_the_function_of_the_manual_counts(capsys) -> None:
    assert detected(ANSWER)
    assert not detected("def load(table):\n    return scaler.predict(table)")
    assert not capsys.readouterr().err


def test_the_job_file_cannot_ask_for_a_function_that_is_missing() -> None:
    with pytest.raises(UsageError, match="has no such function"):
        detected("x = 1", wanted=True)
