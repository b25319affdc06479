"""Where events go: MQTT, webhooks and server-sent events. The stream worker uses only ``delivery``."""
