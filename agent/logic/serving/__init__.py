"""Model serving without I/O: the Open Inference Protocol, admission, batching and application tokens.

What concerns only ONNX files or only language models has a folder of its own.
"""
