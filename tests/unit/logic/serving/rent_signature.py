"""The signature of a model of tables with a category, numbers and classes."""

from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.model_names import CLASS, NOTE, NUMBER, Column, ModelNames, Prediction, Term


def rent(*, cities=("Lodz", "Oslo"), codes=(), numbers=("living area", "floor"), scale=1.0, classes=("cheap", "dear")):
    columns = [Column("city", CLASS if cities else NUMBER, classes=cities), *(Column(name, NUMBER) for name in numbers)]
    terms = [Term("city", by_class=codes or tuple(range(len(cities)))), *(Term(name, scale) for name in numbers)]
    names = ModelNames(tuple(columns), Prediction(0, classes), {"x": tuple(terms)})
    inputs = (TensorSpec("x", DATATYPES["FP32"], (-1, len(terms))),)
    return Signature("rent", "1", inputs, (), notes=((NOTE, names.written()),))
