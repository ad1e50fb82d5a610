"""The Python shell of `kvstore node`. `options` validates its settings, and `process` runs it."""
