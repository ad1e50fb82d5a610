"""Simulations of caches and of a serving cluster.

These run in pure Python on virtual time: `cache` replays a trace through eviction policies,
`cluster` serves one by prefill and decode instances around the real conductor, and `engine` is one
instance's batches. `live` runs the same cluster on real nodes, with engines that sleep.
"""
