"""An engine's own paged KV memory: its groups, their matches, and saves and loads by page."""
