"""The shipped recipes: files of the same form as a job's own code.

``shipped`` finds them by name. The recipe ``trees`` is no PyTorch model, and has a folder of its own.
``detector`` travels with its job, as code does.
"""
