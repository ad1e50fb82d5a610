"""Keeps LMDB out of the serving process, by giving each disk's journal a process of its own.

LMDB reads through a memory mapping, so a failed read or a truncated file raises SIGBUS. Here that
signal ends only the journal process.

`handle` runs in the serving process, and `start`, `serve` and `database` run in the journal
process. Both use `messages`. To start quickly and stay small, the journal process imports nothing
else from kvstore, and avoids heavy modules such as `typing` and `pathlib`.
"""
