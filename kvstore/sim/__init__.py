"""Simulations. All but `live`, which runs real nodes, are pure Python on virtual time.

`cache` replays a trace through eviction policies. `cluster` serves one by prefill and decode
instances around the conductor that a real cluster has, `engine` is one instance's batches.
"""
