"""The conductor: where a request runs, and whether it is taken.

The core is pure: values and `now` in, values out; no clock, socket or thread. `conductor` is the
one scheduler, of the simulator and of the server. It asks `prefixes` (who holds what), `cost` (how
long it takes), `router` (where to) and `admission` (whether at all). Of real engines, `queues`
knows the work, `health` the state, and `learn` the times.

The server is the shell. `serve` answers clients by the table of `routes`. `prompts` reads a
request, `planner` shows the scheduler the engines, `dispatch` carries out its decision, and `relay`
moves the bytes. `fleet` watches the engines that `discovery` names, and `holders` asks `masters`.
"""
