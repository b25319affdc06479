"""What ``test_onnx_map_and_sequence_rewriting`` makes and converts models with."""

import lightgbm
import numpy as np
import onnxmltools
import skl2onnx
from onnxmltools.convert.common import data_types as onnxmltools_types
from skl2onnx.common import data_types
from sklearn.datasets import load_iris
from sklearn.feature_extraction import DictVectorizer
from sklearn.feature_extraction.text import CountVectorizer
from sklearn.linear_model import LogisticRegression
from sklearn.multioutput import MultiOutputClassifier
from sklearn.pipeline import make_pipeline

__all__ = [
    "FLOWERS",
    "KINDS",
    "CountVectorizer",
    "DictVectorizer",
    "LogisticRegression",
    "MultiOutputClassifier",
    "data_types",
    "lightgbm",
    "make_pipeline",
    "onnxmltools",
    "onnxmltools_types",
    "skl2onnx",
]
FLOWERS, KINDS = load_iris(return_X_y=True)
FLOWERS = FLOWERS.astype(np.float32)
