"""The catalog: signed documents of models, deployments, policies and jobs, and what they mean for one site.

The documents themselves are defined in ``agent.wire.catalog_documents``.
"""
