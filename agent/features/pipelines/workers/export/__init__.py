"""Converts a folder of Hugging Face into the files of a pipeline, on the machine that pushes it."""
