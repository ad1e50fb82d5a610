"""Runs Dynamo's selection service: `dynamo_selection.py MODEL URL=EVENTS...`.

The script needs the routers' Python environment. For each line of token ids on stdin, it prints the
URL of the selected engine.
"""

import asyncio
import json
import sys

from dynamo._core import SelectionService


async def main(model, engines):
    service = SelectionService(indexer_threads=1)
    for number, (url, events) in enumerate(engines):
        worker = {"worker_id": number, "model_name": model, "endpoint": url, "block_size": 32}
        worker |= {"max_num_batched_tokens": 4096, "kv_events_endpoints": {0: events}}
        await service.upsert_worker(worker)
    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        chosen = await service.select({"model_name": model, "token_ids": json.loads(line)})
        print(engines[chosen["worker_id"]][0], flush=True)
    service.shutdown()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], [word.split("=") for word in sys.argv[2:]]))
