"""Streams: models that watch cameras and sensors, and send events."""
