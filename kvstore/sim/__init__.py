"""Simulates KV caches and a serving cluster, mostly on virtual time.

- `cache` replays a trace through eviction policies.
- `cluster` serves a trace with prefill and decode instances, scheduled by the real conductor.
- `engine` models the continuous batching of one instance.
- `live` runs the cluster in real time on real nodes, with engines that sleep instead of computing.
"""
