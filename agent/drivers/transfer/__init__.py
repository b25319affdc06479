"""The transfer process, which moves the chunks of large blobs outside the event loops, and its parents' side of it.

Start with ``agent.wire.blob_stream``, then read ``transfer_process.py``.
"""
