"""The conductor is a cache-aware proxy that routes and admits requests to inference engines.

The scheduling core uses no clock, socket or thread, and takes the time as an argument. Both the
simulator and the server use the scheduler in `conductor`, which builds on:

- `prefixes`: the routing memory, which records the blocks that each engine has cached.
- `cost`: the predicted prefill, decode and transfer times.
- `router` and `admission`: the choice of an engine, and the decision to reject a request.
- `queues`, `health` and `learn`: the load, state and measured speed of real engines.

The server does the I/O. `serve` classifies a request by the tables in `routes`, `prompts` parses
it, `planner` builds the scheduler's input, `dispatch` carries out the decision, and `relay`
forwards the bytes. `fleet` monitors the engines that `discovery` finds, and `holders` looks up
prefixes in the store through `masters`.
"""
