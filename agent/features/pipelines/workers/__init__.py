"""Serves models for the tasks of transformers' pipelines.

Each is an ONNX graph between pre- and postprocessing that ships with Atoll.

Only ``export``, which runs where a model is pushed, imports PyTorch and transformers.
"""
