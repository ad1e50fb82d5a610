"""Decides which KV an engine may share, for both the connector and the offload tier."""
