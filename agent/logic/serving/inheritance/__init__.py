"""Lets a retrained model take the requests of the version that it replaces, and answer in the same form.

``probing`` finds that version's ``Contract`` when the job is submitted. ``rows`` and ``tensors`` fit a model to it.
"""
