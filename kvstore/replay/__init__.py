"""Replays request traces through a real store, and verifies every byte that is read back.

- `trace` reads traces and request logs, `workload` generates traces, and `record` captures them.
- `client` sends a trace's requests to a store, with the verifiable payloads of `checkers`.
- `replay` uses an embedded store, and `processes` runs nodes and clients as separate processes.
- `bench` compares the store's transfer speed with memcpy and loopback TCP.
"""
