"""Reads, analyses and rewrites ONNX files without loading them.

Nothing here needs ONNX Runtime or numpy, so every process may use it.
"""
