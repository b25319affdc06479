"""Models of transformers in a job.

This covers their folder, merging peft's adapters, and publishing them as ``atoll model push`` does.

transformers and peft come with the job, so no module here imports them before its code has run.
"""
