"""Content-addressed blobs: manifests, the schedule of fetches, and retention.

The files themselves are handled by ``agent.drivers.blobs``.
"""
