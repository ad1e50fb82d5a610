"""Matches, saves and loads blocks for an engine's paged KV memory."""
