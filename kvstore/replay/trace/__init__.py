"""The one reader of traces and request logs. Start at `reader.load_trace`.

    file → `rows` → `forms` (with `chats` and `text`) → `times`, `blocks` and `chains` → requests

Only ids and lengths outlive a row. No error or warning quotes a prompt.
"""
