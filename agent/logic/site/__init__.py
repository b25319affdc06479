"""One site as one pure machine: membership, discovery, catalog, jobs and models.

``site`` combines the parts; the decisions of a larger feature lie in its folder.
"""
