"""Sources of streams: cameras, video files, watched folders and sensors. Start with ``opening``.

::

    camera ──► connector ── coded pictures ──► decoder ── shared memory ──► stream worker
               network, password               no network, no files         opens files for the decoder
"""
