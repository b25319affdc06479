"""The shipped recipes: files of the same form as a job's own code.

``shipped`` finds them by name. ``optional`` says what a recipe of a feature must provide.
``detector`` and ``causal-lm`` travel with their job, as code does.
"""
