"""The conductor: where a request runs, and whether it is taken.

The core is pure: values and `now` in, values out; no clock, socket or thread. `conductor` is the
one scheduler, of the simulator and of the server. It asks `prefixes` (who holds what), `cost` (how
long it takes), `router` (where to) and `admission` (whether at all). Of real engines, `queues`
knows the work, `health` the failures, and `learn` the times.

The server is the shell: `serve` answers clients, `dispatch` takes a prompt to its engines, `fleet`
watches the engines that `discovery` names, and `holders` asks the master.
"""
