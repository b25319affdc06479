"""Where events go: the outbox, MQTT, webhooks and server-sent events. The stream worker uses only ``delivery``."""
