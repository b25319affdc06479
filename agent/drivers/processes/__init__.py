"""What a site's processes share: channels, memory, files and logs.

It also supervises a child process, and tells whether one hangs or was killed.
"""
