"""Subscribes to one engine's KV events. Run it in vLLM's Python, with the events' endpoint.

For each input line, it prints the blocks that the events place in the store. A block is printed as
its whole token prefix.
"""

import json
import sys

import msgspec
import zmq


def main():
    events = zmq.Context().socket(zmq.SUB)
    events.setsockopt(zmq.RCVHWM, 0)
    events.subscribe("")
    events.connect(sys.argv[1])
    prefixes, listed = {None: []}, set()
    print("ready", flush=True)
    for _ in sys.stdin:
        while events.poll(500):
            for event in msgspec.msgpack.decode(events.recv_multipart()[-1])[1]:
                hashes = event["block_hashes"]
                names = {(event["medium"], each) for each in hashes if event["medium"] != "GPU"}
                if event["type"] == "BlockRemoved":
                    listed -= names
                    continue
                listed |= names
                before = prefixes[event["parent_block_hash"]]
                for count, each in enumerate(hashes, 1):
                    prefixes[each] = before + event["token_ids"][: count * event["block_size"]]
        print(json.dumps([prefixes[each] for _, each in listed]), flush=True)


if __name__ == "__main__":
    main()
