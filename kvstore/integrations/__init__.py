"""The adapters, by engine or library: its calls in terms of a store. Each has a file prefix."""
