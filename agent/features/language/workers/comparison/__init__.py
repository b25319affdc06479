"""Compares a converted language model with its original, where the model is pushed.

It runs the converted model with the code that sites use.
"""
