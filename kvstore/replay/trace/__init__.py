"""Reads traces and request logs in all supported formats. The entry point is `reader.load_trace`.

1. `rows` streams the file as JSON or CSV rows.
2. `forms` turns each row into requests, using `chats` and `text` for prompts.
3. `times`, `blocks` and `chains` determine the arrival times, the block size and the block ids.

Only ids and lengths are kept of a prompt, and no error or warning quotes one.
"""
