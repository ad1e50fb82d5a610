"""Saves pages of SGLang's plain host pools, or loads them, with the kvstore that PYTHONPATH names.

    python sglang_released.py NODE FOLDER save|load

It prints the folder of that kvstore, and then a hash of each page that it has saved or loaded.
"""

import hashlib
import sys
from pathlib import Path

import torch
from sglang_pools import (
    PoolHitPolicy,
    PoolName,
    PoolTransfer,
    backend,
    contents,
    mamba,
    mha,
    mla,
    save,
    serving,
    slots,
)

import kvstore


def move(make, layout, options, saves):
    keys, pool, states = [64 * digit for digit in "12"], make(layout), mamba()
    made = backend(pool, {PoolName.MAMBA: states}, extra=options)
    state = PoolTransfer(
        PoolName.MAMBA, torch.tensor([1]), keys=keys[1:], hit_policy=PoolHitPolicy.TRAILING_PAGES
    )
    if saves:
        save(made, keys, 1, 2)
        assert made.batch_set_v2([state]) == {"mamba": [True]}
    else:
        assert made.batch_exists_v2(keys, [state]).kv_hit_pages == 2, (make, layout, options)
        assert made.batch_get_v1(keys, slots(1, 2)) == [True, True]
        assert made.batch_get_v2([state]) == {"mamba": [True]}
    return contents(pool, 1, 2) + contents(states, 1)


def main(folder, saves):
    model = folder / "model"
    model.mkdir(exist_ok=True)
    (model / "config.json").write_text("{}")
    serving(model_path=str(model))
    torch.manual_seed(int(saves))  # The pools of the two runs begin with different bytes.
    print("package", Path(kvstore.__file__).resolve().parents[1])
    for make in (mha, mla):
        for layout in ("layer_first", "page_first"):
            # The states' keys do not depend on the other pool, so each case has its own model.
            (model / "model.safetensors").write_bytes(f"{make.__name__} {layout}".encode())
            for options in ({}, {"weights": f"{make.__name__} {layout}"}):
                for page in move(make, layout, options, saves):
                    print("page", hashlib.sha256(page).hexdigest())


if __name__ == "__main__":
    main(Path(sys.argv[2]), saves=sys.argv[3] == "save")
